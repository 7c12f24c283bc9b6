#!/bin/sh
# Secrets reach curl on standard input: every user can read a command line.
metadata() {
  base=${AWS_EC2_METADATA_SERVICE_ENDPOINT:-http://169.254.169.254}/latest
  session=$(get --noproxy '*' -X PUT -H 'X-aws-ec2-metadata-token-ttl-seconds: 60' "$base/api/token") &&
    echo "X-aws-ec2-metadata-token: $session" | get --noproxy '*' -H @- "$base/meta-data/$1"
}

# call_aws SERVICE PATH [OPTION...]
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

run_aws() {
  # Version 1 of the command does not ask the metadata service for the region.
  region=$(cloud-init query region 2>/dev/null) && [ -n "$region" ] && export AWS_DEFAULT_REGION="$region"
  aws "$@"
}

download_private() {
  # The command does not decode the %20 of a URL.
  if has aws && [ "${1#*%}" = "$1" ]; then
    run_aws s3 cp "$1" -
    return
  fi
  if curl -V | grep -Eq '^curl 7\.([0-7]|8[0-5])'; then
    echo "muster: S3 needs the command aws, or curl 7.86 or later. Add one of them to the image" >&2
  fi
  empty=$(sha256sum </dev/null)
  call_aws s3 "$(echo "${1#s3://}" | sed 's/+/%2B/g')" -H "x-amz-content-sha256: ${empty%% *}"
}

fetch_token() {
  if has aws; then
    run_aws ssm get-parameter --name "${secret:?}" --with-decryption --query Parameter.Value --output text
  else
    call_aws ssm "" -H 'content-type: application/x-amz-json-1.1' -H 'x-amz-target: AmazonSSM.GetParameter' \
      -d "{\"Name\":\"$secret\",\"WithDecryption\":true}" | json_field Value
  fi
}
