#!/bin/sh
# Runs the invitation, at each boot until Muster has started here.
# shellcheck source=/dev/null
. /var/lib/cloud/muster/functions
invitation=/var/lib/cloud/muster/invitation

# Prints the invitation's exit code, unless that says to try the download again.
# shellcheck disable=SC2317
invite() { sh "$invitation" >&2; code=$?; [ "$code" = 75 ] || echo "$code"; }
retry "the server's binary" /run/muster-invitation invite
code=$(cat /run/muster-invitation)
rm /run/muster-invitation
if [ -e /var/lib/muster/ledger.json ]; then
  sync
  rm -f "$0" "$invitation"
fi
exit "$code"
