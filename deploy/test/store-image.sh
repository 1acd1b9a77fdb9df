#!/bin/bash
# Builds the image `starling-test-store` from this machine's PostgreSQL and SeaweedFS, without a registry. It stands in for
# the official images of both. Needs the base image of image.sh. Exits with 77 if a server is missing.
set -euo pipefail
PATH=$PATH:$(realpath -m "$(dirname "$0")/../../target/weed/bin")
servers=(/usr/lib/postgresql/*/bin)
if ! weed=$(command -v weed) || [ ! -d "${servers[0]}" ]; then
  echo "SKIPPED two coordinators: they need PostgreSQL (Debian: postgresql) and weed (conda-forge: seaweedfs)"
  exit 77
fi
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
mkdir -p root/usr/local/{bin,lib} root/data
cp -rL --parents "${servers[0]%/bin}" /usr/share/postgresql/[0-9]*/{*.*,extension,timezonesets} root
cp -r --parents /usr/share/postgresql/[0-9]*/tsearch_data root
cp "$weed" root/usr/local/bin
# The C library must match the image's loader.
ldd "${servers[0]}"/{postgres,initdb,pg_isready} | awk '$2 == "=>" && $1 !~ /^lib(c|m|resolv)\./ { print $3 }' | sort -u |
  xargs cp -t root/usr/local/lib
cat > root/start <<'SCRIPT'
export PGDATA=/var/lib/postgresql/data
as_user="setpriv --reuid nobody --regid nogroup --clear-groups"
if [ ! -e $PGDATA/PG_VERSION ]; then
  chown nobody $PGDATA
  $as_user initdb --encoding UTF8 --username "$POSTGRES_USER" --pwfile "$POSTGRES_PASSWORD_FILE"
  echo "CREATE DATABASE $POSTGRES_USER" | $as_user postgres --single postgres
  echo "host all all all scram-sha-256" >> $PGDATA/pg_hba.conf
fi
exec $as_user postgres -h '*' -k /tmp
SCRIPT
cat > Dockerfile <<DOCKERFILE
FROM debian:bookworm-slim
COPY root /
RUN ldconfig
ENV PATH=${servers[0]}:/usr/local/bin:/usr/bin
STOPSIGNAL SIGINT
ENTRYPOINT ["sh", "-e", "/start"]
DOCKERFILE
DOCKER_BUILDKIT=1 docker build --quiet --network none --tag starling-test-store .
