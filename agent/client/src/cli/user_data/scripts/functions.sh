#!/bin/sh
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
for file in /var/lib/cloud/muster/*.env; do
  # shellcheck source=/dev/null
  . "$file"
done

has() { command -v "$1" >/dev/null; }
fail() { echo "muster: $*" >&2; exit 1; }
# Each script runs at every boot until it has finished, so a reboot loses nothing.
finish() { sync; rm -f "$0"; exit 0; }
get() { curl -fsSg --connect-timeout 10 --speed-time 60 "$@"; }
download() { if has curl; then get -L "$1"; else wget -q -T 60 -O - "$1"; fi; }
json_field() { sed -n "s/.*\"$1\" *: *\"\([^\"]*\)\".*/\1/p" | sed 's/\\[rn]//g'; }

# retry WHAT FILE COMMAND...: saves the command's output. New permissions take minutes to work.
retry() {
  what=$1 file=$2 tries=0
  shift 2
  until "$@" >"$file.part" && [ -s "$file.part" ]; do
    rm -f "$file.part"
    tries=$((tries + 1))
    [ "$tries" -lt "${MUSTER_TRIES:-240}" ] || fail "$what cannot be read. The next boot tries again"
    echo "muster: $what cannot be read; trying again in 5 s" >&2
    sleep "${MUSTER_PAUSE:-5}"
  done
  mv "$file.part" "$file"
}
