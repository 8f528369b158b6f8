#!/bin/bash
# Everyday commands of the incus client, against a cluster with the members m1 to m3.
#   incus.sh INCUS SOCKET ADDRESS      the working directory contains image.tar
set -eEu
trap 'echo "FAILED at line $LINENO: $BASH_COMMAND" >&2' ERR
program=$1 address=$3
export INCUS_SOCKET=$2 INCUS_CONF=$PWD/config
incus() { "$program" --quiet "$@"; }
expect() { [ "$1" = "$2" ] || { echo "expected '$1', got '$2'" >&2; return 1; }; }
exec < /dev/null
echo "incus $(incus --version)"

# Images, launch and list
incus image import image.tar --alias small --public os=Tiny
incus image show small | grep -q 'os: Tiny'
incus image show small | grep -q 'public: true'
incus launch small web1 --target m1 -c user.role=front
incus create small web2 --target m3
incus create small other
expect "web1,RUNNING web2,STOPPED" "$(incus list web -f csv -c ns | xargs)"
expect web1 "$(incus list user.role=front -f csv -c n)"
expect web1 "$(incus list status=running '^w.*[0-9]$' -f csv -c n)"
incus info web1 > /dev/null
incus info > /dev/null
incus cluster list > /dev/null
# top needs a terminal, and runs until it is killed.
sleep 21 | script -qc "timeout --foreground 20 $program top" top.log > /dev/null
grep -Eq 'web1 .*[0-9][KM]iB' top.log
expect hello "$(incus exec web1 --env WORD=hello -- sh -c 'echo $WORD')"

# Files, in a running and in a stopped container
mkdir -p tree/sub
head -c 5M /dev/urandom > tree/sub/large
echo small > tree/small
ln -s small tree/link
for name in web1 web2; do
    incus file push tree/small $name/root/deep/er/note -p --uid 5 --gid 6 --mode 0600
    incus file push -r tree $name/root/
    mkdir $name
    incus file pull -r $name/root/tree $name/
    diff -r --no-dereference tree $name/tree
    expect small "$(incus file pull $name/root/deep/er/note -)"
    incus file create --type directory $name/root/made
    incus file create --type symlink $name/root/made/link ../tree/small
    incus file delete $name/root/tree/small
    incus file pull $name/root/tree/small - 2> /dev/null && false
    incus file delete --force $name/root/tree
done
expect "5 6 600" "$(incus exec web1 -- stat -c '%u %g %a' /root/deep/er/note)"
echo edited | "$program" file edit web1/root/deep/er/note
expect edited "$(incus exec web1 -- cat /root/deep/er/note)"

# Configuration, profiles and projects
incus config set web1 limits.memory=128MiB
incus config device add web1 shared disk source="$PWD/tree" path=/mnt
incus config device remove web1 shared
incus config show --expanded web1 > /dev/null
incus config set images.auto_update_interval=12
incus config unset images.auto_update_interval
incus profile create extra
incus profile add web1 extra
incus profile remove web1 extra
incus profile delete extra
incus project create team
incus project list > /dev/null
incus image import image.tar --alias small --project team
incus launch small doomed --project team --storage default --target m2
incus storage volume create default data --project team
incus profile create extra --project team
incus image list --all-projects -f csv | grep -q '^team,small'
incus profile list --all-projects -f csv | grep -q '^team,extra'
incus network list --all-projects -f csv | grep -q '^default,lxdbr0'
incus network acl list --all-projects > /dev/null
incus operation list --all-projects > /dev/null
echo yes | incus project delete team --force
expect "" "$(incus project list -f csv | grep team || true)"
incus network list > /dev/null
incus network list-leases lxdbr0 > /dev/null

# Snapshots, copies and backups
incus snapshot create web1 before
incus exec web1 -- rm /root/deep/er/note
incus snapshot restore web1 before
expect before "$(incus snapshot list web1 -f csv | cut -d, -f1)"
incus snapshot rename web1 before kept
incus copy web1 replica
incus copy web1 replica --refresh
incus export web1 web1.tar.gz
incus import web1.tar.gz restored
expect edited "$(incus file pull restored/root/deep/er/note -)"
incus snapshot delete web1 kept
incus move web2 --target m1
incus rename web2 web3
incus rebuild small web3
incus file pull web3/root/deep/er/note - 2> /dev/null && false
incus publish restored --alias published
incus image export published exported
incus image delete published

# Volumes
incus storage volume create default data --target m1
incus storage volume attach default data web1 data /data
incus storage volume snapshot create default data first
incus storage volume list default -f csv | grep -q 'custom,data,'
incus storage volume export default data data.tar.gz
incus storage volume import default data.tar.gz data2
incus storage volume detach default data web1
incus storage volume delete default data
incus storage volume delete default data2

# A TLS remote, added with a token
token=$(incus config trust add laptop | tail -n 1)
incus remote add far "$address" --token "$token" --accept-certificate
expect edited "$(incus file pull far:web1/root/deep/er/note -)"
incus launch far:small fetched

incus restart --force web1
incus pause web1
incus resume web1
incus stop --force --all
incus delete web1 web3 other replica restored fetched
incus image delete small
