trap '' HUP INT TERM
# Nothing is ever written to stdin. It reaches EOF when the guard closes it or dies.
read -r _
[ -z "$GROUP" ] || kill -9 "-$GROUP"
marked() { grep -lsF "$MARK=$ID" /proc/[0-9]*/environ | cut -d/ -f3; }
remaining() {
    if [ -d "$ALL" ]; then
        while read -r pid; do echo "$pid"; done <"$ALL/cgroup.procs"
    elif [ -z "$CONTAINER" ]; then
        marked
    fi
}
while [ -n "$(remaining)" ]; do
    # cgroup v2 kills all processes at once. With v1, freezing them prevents forks during the kill.
    echo 1 >"$ALL/cgroup.kill"
    echo FROZEN >"$ALL/freezer.state"
    kill -9 $(remaining)
    echo THAWED >"$ALL/freezer.state"
    sleep 0.05
done
rmdir "$ALL" "$MEMORY" "$CPU"
# A container is outside the cgroup, and must stop even if its engine hangs.
# Kill it only once: a paused container remains until it is removed.
if [ -n "$CONTAINER" ]; then
    kill -9 $(marked)
    "$PROGRAM" "$REMOVE" "$ENGINE" "$CONTAINER"
fi
exit 0
