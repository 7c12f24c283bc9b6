#!/usr/bin/env bash
# What the scripts share that boot a guest under QEMU's software emulation. They source this file.

give_up() { echo "tests/scripts/${0##*/}: $*" >&2; exit 2; }

# need PROGRAM:PACKAGE…: installs the packages whose programs are missing.
need() {
  local pair missing=()
  for pair in "$@"; do command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}"); done
  [ ${#missing[@]} -gt 0 ] || return 0
  command -v apt-get >/dev/null || give_up "missing: ${missing[*]}; there is no apt-get here, so install them by hand"
  apt-get -qq update || true
  # A machine with newer qemu tools from another source must not stop us.
  DEBIAN_FRONTEND=noninteractive apt-get -qq -y --no-install-recommends --allow-downgrades install "${missing[@]}" >/dev/null
}

# too_new PROGRAM…: whether one of them needs a later glibc than Debian 12's 2.36.
too_new() { grep -qaE 'GLIBC_2\.(3[7-9]|[4-9][0-9])' "$@"; }
need_debian_12() {
  if too_new "$@"; then give_up "the guest runs Debian 12, and $* needs a later glibc. Build on Debian 12"; fi
}

# build_guest DIR SUITE PACKAGES: makes DIR/vmlinuz, DIR/initrd and the tree DIR/root, which runs /usr/local/sbin/proof after its boot.
build_guest() {
  local root=$1/root proxies=() line unit
  echo "guest: mmdebstrap $2 (once)"
  rm -rf "$1"
  mkdir -p "$1"
  # mmdebstrap does not ask the machine for its proxies.
  while read -r line; do proxies+=("--aptopt=${line%;}"); done < <(apt-config dump Acquire 2>/dev/null | grep -i '::proxy "' || true)
  # shellcheck disable=SC2016 # mmdebstrap expands $1 in its hooks
  mmdebstrap --quiet --variant=minbase "${proxies[@]}" \
    --include="systemd,systemd-sysv,udev,kmod,procps,linux-image-cloud-amd64,initramfs-tools,zstd,$3" \
    --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/doc/*' \
    --dpkgopt='path-exclude=/usr/share/locale/*' \
    --setup-hook='mkdir -p "$1/etc/initramfs-tools/conf.d"; echo MODULES=list >"$1/etc/initramfs-tools/conf.d/proof"' \
    --customize-hook='printf "virtio_pci\nvirtio_blk\next4\n" >>"$1/etc/initramfs-tools/modules"' \
    --customize-hook='chroot "$1" update-initramfs -u -k all >/dev/null' \
    "$2" "$root" ${MUSTER_LAB_MIRROR:+"$MUSTER_LAB_MIRROR"}
  cp "$root"/boot/vmlinuz-* "$1/vmlinuz"
  cp "$root"/boot/initrd.img-* "$1/initrd"
  echo guest >"$root/etc/hostname"
  for unit in apt-daily.timer apt-daily-upgrade.timer dpkg-db-backup.timer e2scrub_all.timer e2scrub_reap.service fstrim.timer \
    systemd-timesyncd.service getty@tty1.service serial-getty@ttyS0.service systemd-networkd.service systemd-resolved.service; do
    ln -sf /dev/null "$root/etc/systemd/system/$unit"
  done
  cat >"$root/etc/systemd/system/proof.service" <<'F'
[Unit]
After=multi-user.target swap.target systemd-sysctl.service systemd-modules-load.service
[Service]
Type=oneshot
ExecStart=/usr/local/sbin/proof
StandardOutput=journal+console
[Install]
WantedBy=graphical.target
F
  mkdir -p "$root/etc/systemd/system/graphical.target.wants"
  ln -s ../proof.service "$root/etc/systemd/system/graphical.target.wants/proof.service"
  ln -sf /lib/systemd/system/graphical.target "$root/etc/systemd/system/default.target"
}

passed=0 failed=0
check() { # WORDS COMMAND…
  local words=$1
  shift
  if "$@" >/dev/null; then
    passed=$((passed + 1))
    echo "ok   $words"
  else
    failed=$((failed + 1))
    echo "FAIL $words"
  fi
}

# prepare_run NAME SUITE PACKAGES: makes the directory $run, with a copy of the guest's tree in $run/root. Its files are hard
# links, so replace them and do not edit them. The guest itself is kept in $MUSTER_QEMU_DIR under NAME, and used again.
# After each boot it runs the script whose name is the caller's with `-inside`.
prepare_run() {
  [ "$(id -u)" = 0 ] || give_up "a root file system is built: run this as root"
  [ "$(uname -m)" = x86_64 ] || give_up "the guest is an x86-64 machine, and runs this machine's programs"
  need qemu-system-x86_64:qemu-system-x86 mkfs.ext4:e2fsprogs mmdebstrap:mmdebstrap
  work=${MUSTER_QEMU_DIR:-/var/tmp/muster-qemu}
  base=$work/$1
  run=$work/run.$$
  guest=""
  trap end_run EXIT
  mkdir -p "$run"
  if [ ! -e "$base" ]; then
    build_guest "$run/new" "$2" "$3"
    mv "$run/new" "$base"
  fi
  cp -al "$base/root" "$run/root"
  rm -f "$run/root/etc/fstab"
  install -m 755 "tests/scripts/${0##*/}-inside" "$run/root/usr/local/sbin/proof"
  install -m 644 tests/scripts/inside.sh "$run/root/usr/local/lib/proof.sh"
}

end_run() {
  if [ -n "$guest" ]; then kill "$guest" 2>/dev/null || true; fi
  rm -rf --one-file-system "$run"
}

# With `restrict`, no packet leaves QEMU. The guest needs the package ifupdown.
# shellcheck disable=SC2034 # the scripts pass it to play_guest
ISOLATED_CARD=(-netdev "user,id=card,restrict=on,ipv6=off,net=192.0.2.0/24,host=192.0.2.1" -device "virtio-net-pci,netdev=card,romfile=")
configure_card() {
  printf 'auto eth0\niface eth0 inet static\n address 192.0.2.10/24\n gateway 192.0.2.1\n' >"$run/root/etc/network/interfaces.d/card"
  rm -f "$run/root/etc/resolv.conf" "$run/root/etc/hosts"
  echo "nameserver 192.0.2.1" >"$run/root/etc/resolv.conf"
  printf '127.0.0.1 localhost\n127.0.1.1 guest\n' >"$run/root/etc/hosts"
}

# play_guest SECONDS KERNEL-ARGUMENTS QEMU-ARGUMENTS…: boots $run/root, shows its results, and ends with `N passed, N failed`.
# Meanwhile `socat - UNIX:$run/shell` gives a shell in the guest.
play_guest() {
  local keep=$work/failed-${0##*/}
  mkfs.ext4 -q -d "$run/root" "$run/guest.img" 16G >/dev/null
  touch "$run/results"
  # With -icount the guest's clock counts instructions, so its time limits hold however slow or busy this machine is.
  timeout "$1" qemu-system-x86_64 -accel tcg -icount shift=0 -rtc clock=vm -machine pc -display none -nodefaults \
    -uuid 6d757374-6572-4000-8000-000000000001 -kernel "$base/vmlinuz" -initrd "$base/initrd" \
    -append "root=/dev/vda rw console=ttyS0 quiet panic=-1 mitigations=off net.ifnames=0 systemd.debug_shell=ttyS3 $2" \
    -drive "file=$run/guest.img,if=virtio,format=raw,cache=unsafe" "${@:3}" \
    -serial "file:$run/console" -serial "file:$run/results" -serial "file:$run/log" -serial "unix:$run/shell,server=on,wait=off" &
  guest=$!
  tail -n +1 -f --pid="$guest" "$run/results" &
  wait
  guest=""

  passed=$(grep -c '^ok ' "$run/results" || true)
  failed=$(grep -c '^FAIL ' "$run/results" || true)
  check "the guest came to its end, after $SECONDS s" grep -q '^== end' "$run/log"
  if [ "$failed" != 0 ]; then
    mkdir -p "$keep"
    cp "$run"/{console,results,log} "$keep"
    tail -n 40 "$run/log"
    echo "the guest's output is kept in $keep"
  fi
  echo "$passed passed, $failed failed"
  [ "$failed" = 0 ]
}
