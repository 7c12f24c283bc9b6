#!/bin/sh
metadata() {
  get --noproxy '*' -H 'Metadata-Flavor: Google' "http://metadata.google.internal/computeMetadata/v1/$1"
}

# Secrets reach curl on standard input: every user can read a command line.
call_google() {
  access=$(metadata instance/service-accounts/default/token | json_field access_token)
  [ -n "$access" ] && echo "Authorization: Bearer $access" | get -H @- "$1"
}

download_private() { call_google "https://storage.googleapis.com/${1#gs://}"; }

fetch_token() {
  project=$(metadata project/project-id) || return
  call_google "https://secretmanager.googleapis.com/v1/projects/$project/secrets/${secret:?}/versions/latest:access" |
    json_field data | base64 -d
}
