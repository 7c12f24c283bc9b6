#!/bin/sh
# Fetches the token from the cloud's secret store, with this machine's identity.
set -eu
# shellcheck source=/dev/null
. /var/lib/cloud/muster/functions
[ ! -e "${0%/*}/muster-got-no-program" ] || exit 0
umask 077
retry "the secret ${secret:?}" /etc/muster/token fetch_token
finish
