# shellcheck shell=bash
# The file declares no volumes: the database and the uploads are in the VOLUMEs of their images.
site=http://127.0.0.1:8080
upload=/var/lib/wordpress/wp-content/uploads/photo.jpg

has_title() { curl -fsS -m 20 "$site/" | grep '<title>Kept title'; }
has_upload() { inside wordpress test -s "$upload"; }

up 1
curl -fsS -m 120 "$site/wp-admin/install.php?step=2" -d weblog_title=Kept+title -d user_name=admin \
  -d admin_password=example -d admin_password2=example -d pw_weak=1 -d admin_email=admin@example.com | grep 'Success!'
inside wordpress sh -c "echo image >$upload"
eventually has_title

crash db mariadbd
crash wordpress apache2
eventually has_title
eventually has_upload

up 2
eventually has_title
eventually has_upload
