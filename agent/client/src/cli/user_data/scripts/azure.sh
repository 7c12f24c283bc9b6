#!/bin/sh
# call_azure RESOURCE URL [OPTION...]. Secrets reach curl on standard input: every user can read a command line.
call_azure() {
  identity="http://169.254.169.254/metadata/identity/oauth2/token?api-version=2018-02-01"
  access=$(get --noproxy '*' -H 'Metadata: true' "$identity&resource=https%3A%2F%2F$1" | json_field access_token)
  shift
  [ -n "$access" ] && echo "Authorization: Bearer $access" | get -H @- "$@"
}

download_private() {
  call_azure storage.azure.com "$1" -H 'x-ms-version: 2021-08-06' -H "x-ms-date: $(LC_ALL=C date -u '+%a, %d %b %Y %T GMT')"
}

fetch_token() { call_azure vault.azure.net "${secret:?}?api-version=7.4" | json_field value; }
