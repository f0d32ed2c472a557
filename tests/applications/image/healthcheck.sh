#!/bin/sh
# Succeeds once the server accepts TCP connections, even if it denies the login.
exec mariadb-admin --host 127.0.0.1 ping
