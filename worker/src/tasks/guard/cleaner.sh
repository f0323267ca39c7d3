trap '' HUP INT TERM
# Nothing is ever written: the input ends when the guard closes it or dies.
read -r _
[ -z "$GROUP" ] || kill -9 "-$GROUP"
marked() { grep -lsF "$MARK=$ID" /proc/[0-9]*/environ | cut -d/ -f3; }
left() {
    if [ -d "$ALL" ]; then
        while read -r pid; do echo "$pid"; done <"$ALL/cgroup.procs"
    elif [ -z "$CONTAINER" ]; then
        marked
    fi
}
while [ -n "$(left)" ]; do
    # Version 2 kills all at once. With version 1, frozen processes cannot start others meanwhile.
    echo 1 >"$ALL/cgroup.kill"
    echo FROZEN >"$ALL/freezer.state"
    kill -9 $(left)
    echo THAWED >"$ALL/freezer.state"
    sleep 0.05
done
rmdir "$ALL" "$MEMORY" "$CPU"
# A container is outside of the cgroup, and must end also when its engine hangs. Only once: a paused one stays until it is removed.
if [ -n "$CONTAINER" ]; then
    kill -9 $(marked)
    "$PROGRAM" "$REMOVE" "$ENGINE" "$CONTAINER"
fi
exit 0
