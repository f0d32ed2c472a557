FROM debian:12-slim
RUN apt-get update \
 && apt-get install -y --no-install-recommends curl etcd-server haproxy patroni postgresql-15 python3-etcd \
 && rm -rf /var/lib/apt/lists/* \
 && install -d -o postgres /data
ENV PATH=/usr/lib/postgresql/15/bin:$PATH
