#!/bin/sh
# Runs the invitation, at each boot until Muster has started here.
invitation=/var/lib/cloud/muster/invitation
# Pods could read the token from a cloud's metadata service.
systemctl enable --now muster-metadata.service
sh "$invitation"
code=$?
if [ -e /var/lib/muster/ledger.json ]; then
  sync
  rm -f "$0" "$invitation"
fi
exit "$code"
