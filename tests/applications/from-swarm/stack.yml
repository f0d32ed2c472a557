version: "3.8"
services:
  db:
    image: blog/db:1
    environment:
      MARIADB_DATABASE: blog
      MARIADB_USER: blog
      MARIADB_PASSWORD_FILE: /run/secrets/db-password
    secrets: [db-password]
    configs:
      - {source: db-settings, target: /etc/mysql/conf.d/blog.cnf}
    volumes: ["database:/var/lib/mysql"]
    # Docker's virtual IPs need IPVS, which not every kernel has.
    deploy: {endpoint_mode: dnsrr}
volumes:
  database:
secrets:
  db-password: {external: true}
configs:
  db-settings: {external: true}
