name: shop
services:
  proxy:
    image: nginx
    x-hosts: all
    depends_on: [web]
    x-publish: ["80:80"]
    volumes: [./nginx.conf:/etc/nginx/nginx.conf:ro]
    networks: [front]
    restart: always
  web:
    build: web
    x-hosts: all
    init: true
    depends_on: [redis]
    environment:
      GREETING: Welcome to the shop
    networks: [front, back]
    restart: always
  redis:
    image: redis
    volumes: [data:/data]
    networks: [back]
    restart: always
networks:
  front:
  back:
volumes:
  data:
