#!/bin/sh
# Makes this machine a member of the Muster cluster @CLUSTER@. Run it as root.
# It contains a token: keep it secret.
#
# Everything is in one function, so that a script that arrives incomplete does nothing.
muster_join() (
  set -eu
  umask 077
  PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/bin
  host=@HOST@
  port=@PORT@
  url=@URL@
  sum=@SUM@
  processor=@PROCESSOR@
  token_sum=@TOKEN_SUM@

  fail() {
    echo "muster: $*" >&2
    exit 1
  }

  download() {
    if command -v curl >/dev/null; then
      curl -fsS -g --noproxy '*' --connect-timeout 10 "$url"
    elif command -v wget >/dev/null; then
      http_proxy='' wget -q -T 10 -O - "$url"
    else
      # shellcheck disable=SC2016
      bash -c 'exec 3<>"/dev/tcp/$0/$1" && printf "GET /programs/%s HTTP/1.0\r\n\r\n" "$2" >&3 &&
        while read -r line && [ ${#line} -gt 1 ]; do :; done <&3 && cat <&3' "$host" "$port" "$sum"
    fi
  }

  # Writes standard input to a file that only root can read. Another file of that name is kept beside it.
  # shellcheck disable=SC2317
  put() {
    (umask 022 && mkdir -p "$(dirname "$1")")
    cat >"$1.new"
    if [ -e "$1" ] && [ "$(sha256sum <"$1")" != "$(sha256sum <"$1.new")" ]; then
      mv "$1" "$1.before-invite"
      echo "muster: kept the old $1 as $1.before-invite" >&2
    fi
    mv "$1.new" "$1"
  }

  [ "$(id -u)" = 0 ] || fail "run this invitation as root. Nothing was changed. On the server:
  muster invite | ssh USER@ADDRESS sudo sh
If sudo asks for a password, save the invitation as a file first:
  muster invite | ssh USER@ADDRESS 'umask 077; cat >invitation'
  ssh -t USER@ADDRESS 'sudo sh invitation && rm invitation'"
  # Some distributions leave it out of sudo's path.
  PATH=$PATH:/usr/local/bin
  if [ -e /var/lib/muster/ledger.json ]; then
    [ "$(sha256sum /etc/muster/token 2>/dev/null | cut -d ' ' -f 1)" = "$token_sum" ] ||
      fail "Muster has run on this machine before, with another token. Nothing was changed. To see its state: muster status. To start again: muster uninstall"
    echo "This machine already has the token, and keeps its settings" >&2
    umask 022
    exec muster up --brief
  fi

  if [ "$(uname -m)" = "$processor" ]; then
    # Not in /tmp, where programs may be forbidden to run.
    room=$(mktemp -d /var/lib/muster-invite.XXXXXX)
    trap 'rm -rf "$room"' EXIT
    program=$room/muster
    echo "Downloading Muster from $host" >&2
    download >"$program" ||
      fail "cannot download Muster from $host. Nothing was changed. Open TCP port $port there, or make a new invitation on a running server"
    [ "$(sha256sum <"$program" | cut -d ' ' -f 1)" = "$sum" ] ||
      fail "the program from $host is not the one of this invitation. Nothing was changed. Make a new invitation"
    chmod 755 "$program"
    "$program" --version >/dev/null ||
      fail "the program of $host does not run on this system. Nothing was changed. Use the static program of a release on $host"
  else
    case $(uname -m) in
      x86_64 | aarch64) ;;
      *) command -v muster >/dev/null ||
        fail "Muster needs a 64-bit system, x86_64 or aarch64, and this machine is $(uname -m). Nothing was changed. On a Raspberry Pi 3 or later, install the 64-bit system" ;;
    esac
    program=$(command -v muster) ||
      fail "this invitation has Muster for $processor, and this machine is $(uname -m). Nothing was changed. Put Muster for this processor at /usr/local/bin/muster, and run the invitation again"
  fi

@FILES@
  umask 022
  "$program" up --brief
)
muster_join </dev/null
