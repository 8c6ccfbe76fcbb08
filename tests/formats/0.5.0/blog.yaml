services:
  migrate:
    image: busybox
    command: [sh, -c, "true"]
  web:
    image: busybox
    x-hosts: [web1, web2]
    init: true
    restart: always
    depends_on: {migrate: {condition: service_completed_successfully}}
    command: [busybox, httpd, -f, -p, "80", -h, /run/secrets]
    secrets: [{source: page, target: index.html}]
secrets:
  page: {environment: PAGE}
