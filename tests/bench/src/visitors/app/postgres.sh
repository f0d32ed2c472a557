#!/bin/sh
# Creates the database at the first start, and runs PostgreSQL.
set -e
export PGDATA=/data/postgres
if [ ! -e $PGDATA/complete ]; then
  rm -rf $PGDATA
  initdb --no-sync --auth trust
  echo 'host all all all trust' >>$PGDATA/pg_hba.conf
  echo 'create table orders (item text)' | postgres --single postgres
  touch $PGDATA/complete
  sync -f $PGDATA
fi
exec postgres -c listen_addresses='*'
