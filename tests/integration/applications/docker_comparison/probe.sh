#!/bin/sh
# The entry point of the comparison's images. It runs its argument as a script with the functions below, prints "end", and
# waits for a signal. Every line of the form "LABEL: VALUE" is an observation.

# see LABEL COMMAND...: observes the output of a command, on one line.
see() {
    local label=$1 output
    shift
    output=$("$@" 2> /dev/null) || output=fails
    echo "$label: $(printf %s "$output" | tr '\n\t' '~ ')"
}

# can LABEL COMMAND...: observes whether a command succeeds.
can() {
    local label=$1
    shift
    if "$@" > /dev/null 2>&1; then echo "$label: yes"; else echo "$label: no"; fi
}

# Repeats a command until it succeeds, for a peer that may not have started yet.
eventually() {
    for _ in $(seq 120); do "$@" && return; sleep 0.5; done
    return 1
}

variables() { for name; do see "$name" value_of "$name"; done; }
value_of() { eval "[ \"\${$1+set}\" ] && printf '<%s>' \"\$$1\" || echo unset"; }
owners() { for path; do see "owner of $path" stat -Lc '%u:%g %a' "$path"; done; }
contents() { for path; do see "content of $path" cat "$path"; done; }
listings() { for path; do see "files in $path" ls -A "$path"; done; }
writable() { for path; do can "can write $path" write_to "$path"; done; }
write_to() { if [ -d "$1" ]; then touch "$1/.new" && rm "$1/.new"; else (: >> "$1"); fi; }
status() { for name; do see "$name" awk "/^$name:/ {print \$2}" /proc/self/status; done; }
kibibytes() { for path; do see "KiB of $path" sh -c "df -k $path | awk 'END {print \$2}'"; done; }
mount_flags() { for path; do see "flags of $path" flags_of "$path"; done; }
flags_of() { awk -v path="$1" '$2 == path {print $3 "," $4}' /proc/mounts | tr , '\n' | grep -xE 'tmpfs|r[ow]|no(exec|suid|dev)'; }
get() { timeout 10 wget -qO- "http://$1"; }
names() { for name; do see "$name leads to" get "$name"; done; }

# serve TEXT: responds with that text on port 80, and with the client's address at /cgi-bin/client.
serve() {
    mkdir -p /tmp/www/cgi-bin
    echo "$1" > /tmp/www/index.html
    printf '#!/bin/sh\necho; echo "$REMOTE_ADDR" | tr -d "[]" | sed s/::ffff://\n' > /tmp/www/cgi-bin/client
    chmod +x /tmp/www/cgi-bin/client
    httpd -h /tmp/www
}

# Observes how often this container has been started, and leaves the number in $starts.
count_starts() {
    echo >> /tmp/starts
    starts=$(wc -l < /tmp/starts)
    echo "start: $starts"
}

for signal in TERM INT QUIT HUP USR1; do trap "echo 'signal: $signal'; exit 0" $signal; done
eval "$1"
echo end
while :; do
    sleep 3600 &
    wait $!
done
