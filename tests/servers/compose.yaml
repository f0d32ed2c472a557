name: shop
services:
  web:
    build: .
    image: shop
    init: true
    restart: always
    command: nc -ll -p 80 -e nc db 80
    ports: ["8080:80"]
    deploy: {placement: {constraints: [node.hostname==node-1]}}
  db:
    image: shop
    restart: always
    # The slow stop leaves time to examine the cluster during a reboot.
    command: [sh, -c, "trap 'sleep 20; echo clean >/data/stop; exit' TERM; httpd -f -h /data & wait"]
    stop_grace_period: 1m
    volumes: ["data:/data"]
    deploy: {placement: {constraints: [node.hostname==node-2]}}
volumes:
  data:
