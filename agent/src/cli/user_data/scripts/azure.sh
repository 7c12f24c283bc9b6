#!/bin/sh
# call_azure RESOURCE URL [OPTION...]. Secrets reach curl on standard input: every user can read a command line.
call_azure() {
  identity="http://169.254.169.254/metadata/identity/oauth2/token?api-version=2018-02-01"
  access=$(get --noproxy '*' -H 'Metadata: true' "$identity&resource=https%3A%2F%2F$1" | json_field access_token)
  shift
  [ -n "$access" ] && echo "Authorization: Bearer $access" | get -H @- "$@"
}

download_private() { call_azure storage.azure.com%2F "$1" -H 'x-ms-version: 2021-08-06'; }

fetch_token() { call_azure vault.azure.net "${secret:?}?api-version=7.4" | json_field value; }
