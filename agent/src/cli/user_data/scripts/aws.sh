#!/bin/sh
# Secrets reach curl on standard input: every user can read a command line.
metadata() {
  base=${AWS_EC2_METADATA_SERVICE_ENDPOINT:-http://169.254.169.254}/latest
  session=$(get --noproxy '*' -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 60' "$base/api/token") &&
    echo "X-aws-ec2-metadata-token: $session" | get --noproxy '*' -H @- "$base/meta-data/$1"
}

# call_aws SERVICE PATH [OPTION...] needs curl 7.75 or later.
call_aws() {
  service=$1 path=$2
  shift 2
  region=$(metadata placement/region) && role=$(metadata iam/security-credentials/) &&
    keys=$(metadata "iam/security-credentials/$role") || return
  case $region in cn-*) domain=amazonaws.com.cn ;; *) domain=amazonaws.com ;; esac
  key() { echo "$keys" | json_field "$1"; }
  printf 'user = "%s:%s"\nheader = "x-amz-security-token: %s"\n' \
    "$(key AccessKeyId)" "$(key SecretAccessKey)" "$(key Token)" |
    get -K - --aws-sigv4 "aws:amz:$region:$service" "$@" \
      "${AWS_ENDPOINT_URL:-https://$service.$region.$domain}/$path"
}

download_private() {
  empty=$(sha256sum </dev/null)
  call_aws s3 "${1#s3://}" -H "x-amz-content-sha256: ${empty%% *}"
}

fetch_token() {
  if has aws; then
    # Version 1 of the command does not ask the metadata service for the region.
    region=$(cloud-init query region 2>/dev/null) && [ -n "$region" ] && export AWS_DEFAULT_REGION="$region"
    aws ssm get-parameter --name "${secret:?}" --with-decryption --query Parameter.Value --output text
  else
    call_aws ssm "" -H 'content-type: application/x-amz-json-1.1' -H 'x-amz-target: AmazonSSM.GetParameter' \
      -d "{\"Name\":\"$secret\",\"WithDecryption\":true}" | json_field Value
  fi
}
