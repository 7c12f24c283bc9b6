#!/bin/sh
# Starts Muster, and reports a mistake in its settings.
set -eu
# shellcheck source=/dev/null
. /var/lib/cloud/muster/functions
if [ -e "${0%/*}/muster-got-no-program" ] || [ -e "${0%/*}/muster-got-no-token" ]; then exit 0; fi
has muster || fail "this image has no Muster. Make the user-data with --from URL"

if systemctl cat muster.service >/dev/null 2>&1; then
  systemctl enable --now --no-block muster.service
else
  muster up --no-wait
fi

for unit in ${units:-}; do
  has systemctl || { echo "muster: $unit is off, because it needs systemd. See docs/host.md#distributions" >&2; continue; }
  systemctl enable --now --no-block "$unit" || echo "muster: $unit was not enabled" >&2
done

sync
rm -f "$0"
exec muster config check
