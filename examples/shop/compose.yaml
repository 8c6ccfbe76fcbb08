name: shop
services:
  web:
    build: web
    x-hosts: all
    x-domains: shop.example.com:8080
    init: true
    depends_on: [redis]
    environment:
      GREETING: Welcome to the shop
    restart: always
  redis:
    image: redis
    volumes: [data:/data]
    restart: always
volumes:
  data:
