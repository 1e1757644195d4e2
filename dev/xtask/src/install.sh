# Installs Debian packages ($1) without starting the services ($2) that come with them, now or at the next boot. Run by
# root. The machine's own policy-rc.d is back in its place afterwards. Tests give a directory ($3) that stands for `/`.
set -eu
root=${3:-}

# A second run must wait. Otherwise it puts the found policy back early, and the first run's services start.
# The tools may leave processes behind, so they do not inherit the lock.
exec 9<"$root/usr/sbin"
flock 9

policy=$root/usr/sbin/policy-rc.d
# Debian's Postgres makes a cluster when it is installed, unless this says otherwise.
clusters=$root/etc/postgresql-common/createcluster.d/tenure-xtask.conf
# After SIGKILL or a crash, the stub stays until our next installation, which may never come. So it explains itself to others.
stub=$(cat <<STUB
#!/bin/sh
[ -n "\${TENURE_INSTALLING:-}" ] || cat >&2 <<'MESSAGE'
Packages cannot start or stop services while tenure's "cargo xtask" installs servers. If it no longer runs, it was killed.
Then delete $policy and $clusters.
If $policy.found exists, rename it to $policy.
MESSAGE
exit 101
STUB
)

# `-e` alone misses a dangling symlink.
exists() { [ -e "$1" ] || [ -L "$1" ]; }

restore() {
    rm -f "$clusters"
    # They stay where anything else is in them.
    rmdir -p "${clusters%/*}" 2>/dev/null || :
    # A stub that somebody has edited counts as the machine's own policy.
    if [ "$(cat "$policy" 2>/dev/null)" = "$stub" ]; then rm "$policy"; fi
    if exists "$policy.found"; then
        if exists "$policy"; then
            echo "Cannot restore $policy.found, because $policy has changed since an installation saved it." >&2
            echo "Keep the right one as $policy, and delete the other." >&2
            exit 1
        fi
        mv "$policy.found" "$policy"
    fi
}

maybe_enabled=
finish() {
    trap '' HUP INT QUIT PIPE TERM
    trap - EXIT
    # We do not disable them here: if apt has installed nothing, a service of that name is the user's own.
    if [ -n "$maybe_enabled" ]; then
        # A closed stderr must not prevent the restore.
        echo "The installation did not finish, so these services may start at the next boot: $maybe_enabled" >&2 || :
        echo 'Disable those that you do not need, with `systemctl disable NAME`.' >&2 || :
    fi
    restore
}

# An earlier run may have been killed.
trap '' HUP INT QUIT PIPE TERM
restore

trap finish EXIT
# If the signal comes just as the EXIT trap begins, `exit` does not run that trap again.
trap 'finish; exit 130' HUP INT QUIT PIPE TERM
if exists "$policy"; then mv "$policy" "$policy.found"; fi
# On a full disk, `restore` would not recognise the incomplete stub. A message before `rm` could end us with SIGPIPE.
if ! printf '%s\n' "$stub" 2>/dev/null >"$policy"; then
    rm -f "$policy"
    echo "Cannot write $policy. Check that its file system is writable and not full." >&2
    exit 1
fi
chmod 755 "$policy"
mkdir -p "${clusters%/*}"
echo 'create_main_cluster = false' >"$clusters"

export DEBIAN_FRONTEND=noninteractive TENURE_INSTALLING=1
# The lists that are there may do where one of the sources does not answer.
apt-get update 9<&- || echo "the package lists could not be renewed; going on with those that are here"
# The list has only spaces if no package has a service.
maybe_enabled=$(echo $2)
apt-get install --yes --no-install-recommends $1 9<&-
for service in $2; do
    if command -v systemctl >/dev/null; then
        systemctl disable "$service" 9<&-
    else
        update-rc.d "$service" disable 9<&-
    fi
done
maybe_enabled=
