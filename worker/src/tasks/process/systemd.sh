# The main process of the tasks' unit. systemd sends SIGTERM only to this process, and SIGKILL to the whole unit once
# it has exited.
guards() {
    for pid in $(grep -lsx longshore-guard /proc/[0-9]*/comm | cut -d/ -f3); do
        if cut -d: -f3- "/proc/$pid/cgroup" | grep -qxF "$WORKER_CGROUP"; then echo "$pid"; fi
    done
}
stop() {
    pids=$(guards)
    [ -z "$pids" ] || kill $pids
    for pid in $pids; do
        # A zombie has no executable.
        while [ -e "/proc/$pid/exe" ]; do sleep 0.2; done
    done
    exit 0
}
trap stop TERM
# A cgroup whose children have limits cannot contain processes. The move also signals that the unit is ready.
mkdir -p "$MAIN_CGROUP" && echo $$ >"$MAIN_CGROUP/cgroup.procs" || exit 1
while :; do
    sleep 86400 &
    wait
done
