#!/dev/.lxd-node/busybox sh
# shellcheck shell=dash disable=SC2086,SC2154  # Lists are split at spaces, and udhcpc sets the lease's variables.
# Configures the network of an application container from inside, without using any program of its image.
#
# The daemon sources this file and calls its functions. udhcpc executes it with the name of an event.
set -e
tools=/dev/.lxd-node
state=/dev/.lxd-node-network
bb=$tools/busybox

# prepare INSTANCE OWN_NAMES RESOLVER_LINES ro|rw FILE...: cover these files of /etc with generated ones.
prepare() {
    $bb mkdir -m 755 $state
    umask 022
    local access="$4" host_name
    read -r host_name < /proc/sys/kernel/hostname
    echo "$host_name" > $state/hostname
    echo "$1" > $state/instance
    echo "$2" > $state/names
    echo "$3" > $state/configured
    shift 4
    write_files
    for file; do
        $bb mount -n -o bind "$state/$file" "/etc/$file"
        [ "$access" = rw ] || $bb mount -n -o remount,bind,ro "$state/$file" "/etc/$file"
    done
}

# unconfigure INTERFACE. It may no longer exist.
unconfigure() {
    if [ -e "$state/pid.$1" ] && read -r pid < "$state/pid.$1"; then
        kill -KILL "$pid" || true
    fi
    $bb ip address flush dev "$1" scope global || true
    $bb ip -6 route flush dev "$1" proto boot || true
    $bb rm -f "$state/pid.$1" "$state/facts.static.$1" "$state/facts.lease.$1" "$state/route.$1"
}

# configure INTERFACE METRIC ADDRESSES GATEWAYS FACTS IPV6_MODE
configure() {
    local ipv6="/proc/sys/net/ipv6/conf/$1"
    if [ -d "$ipv6" ]; then
        echo 0 > "$ipv6/accept_dad"  # An address cannot be used while it is being checked.
        if [ "$6" = auto ]; then echo 1; else echo 0; fi > "$ipv6/autoconf"
        if [ "$6" = none ]; then echo 1; else echo 0; fi > "$ipv6/disable_ipv6"
        [ "$6" != static ] || $bb ip -6 address flush dev "$1" scope global
    fi
    for address in $3; do
        case $address in
            *:*) $bb ip address replace "$address" dev "$1" ;;
            *) $bb ip address replace "$address" broadcast + dev "$1" ;;
        esac
    done
    for gateway in $4; do
        add_default_route "$1" "$gateway" "$2"
    done
    echo "$5" > "$state/facts.static.$1"
}

# add_default_route INTERFACE GATEWAY METRIC. The gateway may be outside the subnet.
add_default_route() {
    case $2 in
        *:*) $bb ip -6 route replace ::/0 via "$2" dev "$1" metric "$3" onlink ;;
        *) $bb ip route replace default via "$2" dev "$1" metric "$3" onlink ;;
    esac
}

# lease INTERFACE METRIC SECONDS: get an IPv4 address. udhcpc stays in the background to renew it.
lease() {
    local instance
    read -r instance < $state/instance  # Not the host name, because a DHCP server may publish the name in DNS.
    metric=$2 $bb udhcpc -n -t "$3" -T 1 -i "$1" -p "$state/pid.$1" -s $tools/network.sh -O search \
        -O staticroutes -x "hostname:$instance" > /dev/null 2>&1 && [ -s "$state/facts.lease.$1" ] && return
    echo "$1 got no address by DHCP within $3 seconds. Set its ipv4.address to ADDRESS/PREFIX, or to none"
    return 1
}

# add_routes [DESTINATION GATEWAY]...: add the routes of a lease. One that is invalid does not cost the address.
add_routes() {
    while [ $# -ge 2 ]; do
        case $2 in
            0.0.0.0) $bb ip route replace "$1" dev "$interface" metric "$metric" ;;
            *) $bb ip route replace "$1" via "$2" dev "$interface" metric "$metric" onlink ;;
        esac || true
        shift 2
    done
}

apply_lease() {
    # Classless routes replace the router (RFC 3442).
    local previous='' routes="${staticroutes:-${router:+0.0.0.0/0 ${router%% *}}}"
    [ ! -e "$state/route.$interface" ] || read -r previous < "$state/route.$interface"
    if [ "$previous" != "$ip/$mask $routes." ]; then
        [ -z "$previous" ] || $bb ip -4 address flush dev "$interface"
        $bb ip address replace "$ip/${mask:-32}" broadcast + dev "$interface"
        add_routes $routes
        echo "$ip/$mask $routes." > "$state/route.$interface"
    fi
    printf 'address %s\nnameserver %s\nsearch %s\n' "$ip" "$dns" "${search:-$domain}" > "$state/facts.lease.$interface"
    write_files
}

drop_lease() {
    [ -e "$state/route.$interface" ] || return 0
    $bb ip -4 address flush dev "$interface"
    $bb rm -f "$state/route.$interface" "$state/facts.lease.$interface"
}

# Generate hosts and resolv.conf from the facts, which are lines of the form `address|nameserver|domain|search VALUE...`.
write_files() {
    local hosts='' resolver='' domains='' seen=' ' replaced='' file kind values value own_names
    read -r own_names < $state/names
    for file in "$state/configured" "$state"/facts.*; do
        [ -e "$file" ] || continue
        while read -r kind values; do
            [ "$kind" != "$replaced" ] || continue
            for value in $values; do
                case $seen in *" $kind=$value "*) continue ;; esac
                seen="$seen$kind=$value "
                case $kind in
                    address) hosts="$hosts$value $own_names\n" ;;
                    search) domains="$domains $value" ;;
                    *) resolver="$resolver$kind $value\n" ;;
                esac
            done
        done < "$file"
        # The servers of oci.dns.nameservers replace those of the networks.
        case $file$seen in "$state/configured"*" nameserver="*) replaced=nameserver ;; esac
    done
    write_if_changed hosts "127.0.0.1 localhost\n::1 localhost ip6-localhost\n${hosts:-127.0.1.1 $own_names\n}"
    write_if_changed resolv.conf "$resolver${domains:+search$domains\n}"
}

# A mounted file cannot be replaced atomically, and the application may have added to it. So a renewal leaves it alone.
write_if_changed() {
    local previous=none
    [ ! -e "$state/written.$1" ] || read -r previous < "$state/written.$1"
    [ "$previous" != "$2" ] || return 0
    printf %b "$2" > "$state/$1"
    printf '%s\n' "$2" > "$state/written.$1"
}

case $1 in
    bound | renew) apply_lease ;;
    deconfig) drop_lease ;;
esac
