#!/bin/sh
# Makes this machine a member of the Muster cluster @CLUSTER@. Run it as root.
# It contains a token: keep it secret.
#
# Everything is in one function, so that a script that arrives incomplete does nothing.
muster_join() (
  set -eu
  umask 077
  unset MUSTER_SSH
  PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/bin
  host=@HOST@
  port=@PORT@
  url=@URL@
  server=${url%/programs/*}
  sum=@SUM@
  processor=@PROCESSOR@
  token_sum=@TOKEN_SUM@

  fail() {
    echo "muster: $*" >&2
    exit 1
  }

  download() {
    if command -v curl >/dev/null; then
      curl -fsS -g --noproxy '*' --connect-timeout 10 --speed-time 30 --max-time 600 "$server$1"
    elif command -v wget >/dev/null; then
      http_proxy='' timeout 600 wget -q -t 1 -T 30 -O - "$server$1"
    else
      # shellcheck disable=SC2016
      timeout 600 bash -c 'exec 3<>"/dev/tcp/$0/$1" && printf "GET %s HTTP/1.0\r\n\r\n" "$2" >&3 &&
        while read -r line && [ ${#line} -gt 1 ]; do :; done <&3 && cat <&3' "$host" "$port" "$1"
    fi
  }

  # Takes the exit code of a download. For an HTTP error, that is 22 with curl, and 8 with wget.
  explain_download() {
    case $1 in
      8 | 22) fail "$host refuses the download: it no longer has this binary, or this machine was removed from the cluster. Nothing was changed. Make a new invitation" ;;
    esac
    small=0
    download /programs/none >/dev/null 2>&1 || small=$?
    case $small in
      0 | 8 | 22) cause="answers, but the download of Muster stalled or broke off. Nothing was changed. Check that /var/lib has free space, and that the network carries packets of this machine's MTU" ;;
      *) cause="cannot be reached on TCP port $port. Nothing was changed. Check that Muster runs there, and that this machine has a route to it. Open port $port there for both TCP and UDP" ;;
    esac
    echo "muster: $host $cause" >&2
    # EX_TEMPFAIL: a first boot tries again.
    exit 75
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

  if ip -o address 2>/dev/null | grep -qF " $host/"; then
    fail "the server's address $host is also an address of this machine. Nothing was changed. On the server, set interface to the network that both are in, run muster up, and make a new invitation"
  fi

  if [ "$(uname -m)" = "$processor" ]; then
    # Not in /tmp, where programs may be forbidden to run.
    room=$(mktemp -d /var/lib/muster-invite.XXXXXX)
    trap 'rm -rf "$room"' EXIT
    program=$room/muster
    echo "Downloading Muster from $host" >&2
    download "/programs/$sum" >"$program" || explain_download $?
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
