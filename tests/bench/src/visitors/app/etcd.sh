#!/bin/sh
# Runs the etcd member that MEMBER names.
exec etcd --name "$MEMBER" --data-dir /data/etcd \
  --listen-peer-urls http://0.0.0.0:2380 --initial-advertise-peer-urls "http://$MEMBER:2380" \
  --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls "http://$MEMBER:2379" \
  --initial-cluster e1=http://e1:2380,e2=http://e2:2380,e3=http://e3:2380
