FROM busybox
COPY www /www
CMD ["busybox", "httpd", "-f", "-vv", "-p", "8080", "-h", "/www"]
