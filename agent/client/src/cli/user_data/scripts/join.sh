#!/bin/sh
# Runs the invitation, at each boot until Muster has started here.
invitation=/var/lib/cloud/muster/invitation
sh "$invitation"
code=$?
if [ -e /var/lib/muster/ledger.json ]; then
  sync
  rm -f "$0" "$invitation"
fi
exit "$code"
