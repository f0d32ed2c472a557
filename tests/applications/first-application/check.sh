# shellcheck shell=bash disable=SC2154
# Runs docs/start/first-application.md from step 2, with a private host name, so that the local CA issues the certificate.
site() { curl -fsS -m 120 --cacert ca.pem --resolve blog.localhost:443:127.0.0.1 "https://blog.localhost$1" "${@:2}"; }
has_title() { site / | grep '<title>Kept title'; }
has_version() { [ "$(inside wordpress sh -c 'printenv VERSION || echo 1')" = "$1" ]; }

follow start/first-application.md "s/blog.example.com/blog.localhost/; s|/var/backups|$scratch/backups|"
swarmctl image tag localhost/applications/wordpress wordpress:6
swarmctl image tag localhost/applications/mariadb mariadb:11
block yaml 1 >compose.yaml
mkdir backups

run_blocks 1 2
swarmctl route ca >ca.pem
site '/wp-admin/install.php?step=2' -d weblog_title=Kept+title -d user_name=admin -d admin_password=example \
  -d admin_password2=example -d pw_weak=1 -d admin_email=admin@example.com | grep 'Success!'
run_blocks 3

sed -i 's/^ *WORDPRESS_DB_HOST.*/&\n      VERSION: 2/' compose.yaml
run_blocks 4
has_version 2
has_title
run_blocks 5
has_version 1
has_title
swarmctl down --volumes
swarmctl secret rm db-password
