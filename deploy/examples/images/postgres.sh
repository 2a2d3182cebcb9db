#!/bin/sh
# Starts PostgreSQL on $PGDATA, with further arguments for the server. The first start creates the user $PGUSER, with the password
# $PGPASSWORD, and a database of the same name.
set -eu

if [ ! -e "$PGDATA" ]; then
  # The directory gets its name only when it is complete, so that an interrupted first start begins again.
  new=$PGDATA.new
  rm -rf "$new"
  printf '%s\n' "$PGPASSWORD" |
    initdb --pgdata="$new" --username="$PGUSER" --pwfile=/dev/stdin --auth=scram-sha-256 --encoding=UTF8 --no-locale --no-instructions
  echo 'host all all all scram-sha-256' >"$new/pg_hba.conf"
  printf 'CREATE DATABASE "%s"\n' "$(printf %s "$PGUSER" | sed 's/"/""/g')" | postgres --single -D "$new" -c exit_on_error=on postgres
  sync "$new/pg_hba.conf"
  mv "$new" "$PGDATA"
  sync "$(dirname "$PGDATA")"
fi

# fsGroup makes a volume's files group-writable, and PostgreSQL refuses such a data directory.
chmod 700 "$PGDATA"
exec postgres -c listen_addresses='*' -c unix_socket_directories= -c jit=off "$@"
