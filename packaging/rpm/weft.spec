# packaging/package builds this rpm from the files that packaging/stage has put in the directory `staged`. It defines that macro,
# `weft_version` and `payload`. The scriptlets do what those in packaging/debian do.

# The rpm 4.11 of CentOS 7 must be able to read the package, whatever the defaults of the machine that builds it are.
%global _rpmformat 4
%global _binary_filedigest_algorithm 8
%global _binary_payload %{payload}
# The staged files are final, and the debug symbols are shipped separately.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none

Name: weft
Version: %{weft_version}
Release: 1
Summary: Container clusters on manually installed hosts
License: Apache-2.0 AND MPL-2.0
Requires: systemd
Requires(post): systemd /usr/sbin/useradd

%description
Three binaries that replace etcd (v2 and v3 API), flannel and
cfssl, with the same flags, variables and keys:

 * store keeps the cluster's keys on several hosts (Raft)
 * overlayd gives each host a subnet, and connects the containers of all hosts
 * cli issues certificates, reads and writes keys, checks store and network

Installing it starts nothing.

%install
cp -a "%{staged}/." "%{buildroot}"
list=$PWD/files
cd "%{buildroot}"
mv usr/share/zsh/vendor-completions usr/share/zsh/site-functions

# The package owns its files, and only those directories that are Weft's alone.
{
    find etc/weft usr/share/weft usr/share/doc/weft -type d -printf '%%%%dir /%%p\n'
    find etc usr ! -type d | while read -r file; do
        case $file in
        etc/*) kind='%%config(noreplace)' ;;
        usr/share/man/*) kind='%%doc' ;;
        # The scriptlet may replace a unit with its variant for an older systemd.
        usr/lib/systemd/system/*) [ -e "usr/share/weft/older-systemd/${file##*/}" ] && kind='%%verify(not md5 size mtime)' || kind= ;;
        *) kind= ;;
        esac
        echo "$kind /$file"
    done
} | sort >"$list"

%files -f files

%post
if [ "$(systemctl --version | sed -n '1s/^systemd \([0-9]*\).*/\1/p')" -ge 245 ]; then
    systemd-sysusers weft.conf
else
    # CentOS 7 has no systemd-sysusers.
    groupadd --force --system weft
    for user in weft-store weft-overlay; do
        id $user >/dev/null 2>&1 || useradd --system --user-group --no-create-home --shell /sbin/nologin $user
        usermod --append --groups weft $user
    done
    cp /usr/share/weft/older-systemd/*.service /usr/lib/systemd/system/
fi
systemd-tmpfiles --create /usr/lib/tmpfiles.d/weft.conf

if [ -d /run/systemd/system ]; then
    systemctl daemon-reload || true
    # NetworkManager must learn which devices are ours.
    if systemctl --quiet is-active NetworkManager; then
        systemctl reload NetworkManager || true
    fi
    for unit in store overlayd; do
        # A unit in /etc was installed manually, and may start binaries that are not from this package.
        if systemctl --quiet is-active $unit && ! systemctl show --property=FragmentPath $unit | grep -q =/etc/; then
            echo "weft: $unit runs on as it was. For the new version: systemctl restart $unit," \
                "one host at a time, once \`cli health\` shows no alarm."
        fi
    done
fi

%preun
# The argument is the number of versions that remain installed. An upgrade stops nothing.
[ "$1" = 0 ] || exit 0

for unit in weft-backup.timer store.service overlayd.service overlayd-names.service weft-containers.service weft-network.service \
    weft-drain.service weft-wait-subnet.service; do
    if [ ! -e /etc/systemd/system/$unit ]; then
        systemctl --quiet --no-reload disable $unit
        [ ! -d /run/systemd/system ] || systemctl stop $unit
    fi
done
# The built-in WireGuard and the handover process run this package's binary, and outlive the units.
# Processes with another root belong to other systems.
for process in $(grep -lsx -e weft-wireguard -e weft-handover /proc/[0-9]*/comm | cut -d/ -f3); do
    if [ "$(stat -Lc %%d:%%i "/proc/$process/root")" = "$(stat -c %%d:%%i /)" ]; then
        kill "$process"
    fi
done
# This refuses while a manually installed overlayd runs.
subnet_file=$(sed -n 's/^FLANNELD_SUBNET_FILE=//p' /etc/weft/overlayd.env 2>/dev/null | tail -n 1 | tr -d "\"'")
subnet_file=${subnet_file:-/run/flannel/subnet.env}
if [ -e "$subnet_file" ] && /usr/bin/overlayd -clean-up -subnet-file "$subnet_file"; then
    echo "weft: removed overlayd's rules, including those of network isolation. The tunnel device stays until the next boot."
fi
# A failure above must not leave a package that cannot be removed.
exit 0

%postun
[ "$1" = 0 ] || exit 0

docker=/etc/systemd/system/docker.service.d/weft.conf
if [ "$(readlink $docker)" = /usr/share/weft/docker.conf ]; then
    rm -f $docker /etc/systemd/system/docker.service.d/zz-weft.conf
    echo "weft: Docker has its own network again once it is restarted."
fi
# Remove the files that `weft-cli cni-list` created, or container runtimes would look for a missing plugin.
find /etc/cni/net.d /opt/cni/config /opt/cni/bin /usr/lib/cni /usr/libexec/cni -maxdepth 1 \
    \( -name '*.conflist' -exec grep -q '"type": "weft"' {} \; -o -lname '*/weft-cli' \) -delete 2>/dev/null
[ ! -d /run/systemd/system ] || systemctl daemon-reload

if [ -n "$(ls -A /var/lib/weft/store 2>/dev/null)" ]; then
    echo "weft: the store's data is still in /var/lib/weft. Without it this member cannot rejoin its cluster."
fi
if [ -n "$(ls -A /etc/weft/ssl 2>/dev/null)" ]; then
    echo "weft: certificates and keys are still in /etc/weft."
fi
exit 0
