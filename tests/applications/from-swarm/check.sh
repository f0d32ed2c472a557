# shellcheck shell=bash disable=SC2154
# Runs docs/start/from-docker.md against Debian's Docker, which gets its own network namespace and directory.
cp stack.yml "$scratch/"
follow start/from-docker.md
export DOCKER_HOST=unix://$SWARM_DOCKER_ENGINE COMPOSE_FILE=stack.yml COMPOSE_PROJECT_NAME=blog
# shellcheck disable=SC2016
unshare --net sh -c 'ip link set lo up && exec dockerd --iptables=false --data-root "$PWD/data" --exec-root "$PWD/exec" \
  --pidfile "$PWD/docker.pid" --host "$DOCKER_HOST"' >docker.log 2>&1 &
dockerd=$!
stop_peers() {
  docker swarm leave --force
  kill "$dockerd" && wait "$dockerd"
  grep -o " $scratch/[^ ]*" /proc/mounts | sort -r | xargs -r umount
}

# shellcheck disable=SC2016
client='exec mariadb -h 127.0.0.1 -u blog "-p$(cat /run/secrets/db-password)" --skip-column-names blog -e "$0"'
old_query() { docker exec "$(docker ps --quiet --filter name=blog_db)" sh -c "$client" "$1"; }
has_everything() {
  [ "$(inside db sh -c "$client" 'SELECT title, @@max_connections FROM posts')" = $'Kept title\t77' ]
}

eventually timeout 30 docker swarm init --advertise-addr 127.0.0.1
swarmctl image save localhost/applications/mariadb | docker load
docker tag localhost/applications/mariadb blog/db:1
printf 'p4ss word' | docker secret create db-password -
printf '[mariadb]\nmax_connections = 77\n' | docker config create db-settings -
docker stack deploy --resolve-image never -c stack.yml blog
eventually old_query 'SELECT 1'
old_query "CREATE TABLE posts (title TEXT); INSERT INTO posts VALUES ('Kept title')"

run_blocks 1
eventually has_everything
swarmctl down --volumes
swarmctl secret rm db-password
