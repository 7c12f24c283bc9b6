#!/bin/sh
# Downloads Muster, checks it, and installs it unless the image has a later version.
set -eu
# shellcheck source=/dev/null
. /var/lib/cloud/muster/functions
url=${program_url:-} sum=${program_sha256:-}
if [ "$(uname -m)" = aarch64 ] && [ -n "${arm64_url:-}" ]; then
  url=$arm64_url sum=${arm64_sha256:-}
fi
[ -n "$url" ] || finish
if [ -n "${prefer_image:-}" ] && muster --version >/dev/null 2>&1; then finish; fi

# Not in /tmp, where programs may be forbidden to run.
work=/var/lib/muster-download
install -d -m 700 "$work"
trap 'rm -rf "$work"' EXIT
retry "${url%%\?*}" "$work/download" "${download_with:-download}" "$url"
[ "$(sha256sum <"$work/download")" = "$sum  -" ] ||
  fail "${url%%\?*} does not have the SHA-256 $sum. Nothing was installed. Put that version back, or make new user-data"

program=$work/download
if gzip -t <"$program" 2>/dev/null; then
  tar -xzf "$program" -C "$work"
  program=$work/usr/local/bin/muster
fi
chmod 755 "$program"
new=$("$program" --version) || fail "the program does not run on this $(uname -m) machine"
old=$(muster --version 2>/dev/null) || old=
[ "$(printf '%s\n' "$old" "$new" | sort -V | tail -n 1)" = "$new" ] || finish

if [ -d "$work/usr" ]; then
  tar -xzf "$work/download" -C / --no-same-owner
else
  install -D -m 755 "$program" /usr/local/bin/muster
fi
if has systemctl; then
  systemctl daemon-reload
  systemctl try-restart --no-block muster.service 2>/dev/null || true
fi
finish
