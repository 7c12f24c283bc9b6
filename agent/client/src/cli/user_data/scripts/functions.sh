#!/bin/sh
PATH=$PATH:/usr/local/bin:/usr/sbin:/sbin
for file in /var/lib/cloud/muster/*.env; do
  # shellcheck source=/dev/null
  [ ! -e "$file" ] || . "$file"
done

has() { command -v "$1" >/dev/null; }
fail() { echo "muster: $*" >&2; exit 1; }
# Each script runs at every boot until it has finished, so a reboot loses nothing.
finish() { sync; rm -f "$0"; exit 0; }
get() { curl -fsSg --connect-timeout 10 --speed-time 30 --max-time 1200 "$@"; }
download() {
  if has curl; then get -L "$1"; return; fi
  timeout 1200 wget -q -t 1 -T 30 -O - "$1" ||
    ! echo "wget: exit code $? (4: no connection or no DNS, 5: certificate or clock, 8: HTTP error)" >&2
}
json_field() { sed -n "s/.*\"$1\" *: *\"\([^\"]*\)\".*/\1/p" | sed 's/\\[rn]//g'; }

# The clock may be set at any moment of a first boot.
uptime_seconds() { cut -d . -f 1 /proc/uptime; }

# cloud-init runs runcmd only after these scripts, and runcmd may be what opens the network.
continue_in_background() {
  echo "muster: cloud-init goes on to runcmd, and Muster keeps trying in the background" >&2
  # shellcheck disable=SC2016
  in_background=yes setsid sh -c 'umask 022; sleep 5; for script in "$0"/muster-*; do "$script"; done' "${0%/*}" </dev/null &
  exit 0
}

# retry WHAT FILE COMMAND...: saves the command's output. New permissions take minutes to work.
retry() {
  what=$1 file=$2 tries=0
  shift 2
  until began=$(uptime_seconds) && "$@" >"$file.part" && [ -s "$file.part" ]; do
    rm -f "$file.part"
    # A slow attempt counts as several, so that the limits are times.
    tries=$((tries + 1 + ($(uptime_seconds) - began) / 5))
    [ "$tries" -lt 6 ] || [ -n "${in_background:-}" ] || continue_in_background
    [ "$tries" -lt "${MUSTER_TRIES:-240}" ] || fail "$what cannot be read, for the reason above. The next boot tries again"
    echo "muster: $what cannot be read; trying again in 5 s" >&2
    sleep "${MUSTER_PAUSE:-5}"
  done
  mv "$file.part" "$file"
}
