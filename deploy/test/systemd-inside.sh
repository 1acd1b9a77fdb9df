#!/bin/bash
# The part of systemd.sh that runs inside the container.
# The fault functions are called indirectly, by name.
# shellcheck disable=SC2317
set -euo pipefail
install -m 755 /srv/starling /usr/bin/starling
cd /etc/starling
export STARLING_IDENTITY=$PWD/operator.pem STARLING_COORDINATOR=https://localhost:7077
starling ca init --dir . > /dev/null
cat > coordinator.toml << 'END'
listen = "127.0.0.1:7077"
data_dir = "/var/lib/starling-coordinator"
[tls]
authority = "/run/starling-coordinator/authority.pem"
hosts = ["localhost"]
[data.digits]
kind = "digits"
END
cat > worker.toml << 'END'
coordinator = "https://localhost:7077"
name = "site-1"
state_dir = "/var/lib/starling-worker"
[data.digits]
kind = "digits"
END
cat > run.toml << 'END'
name = "units"
rounds = 12
[model]
kind = "lenet"
[data]
name = "digits"
[algorithm]
kind = "scaffold"
[local]
steps = 20
batch = 32
lr = 0.05
[cohort]
deadline_s = 120
[evaluation]
every = 0
END
systemctl start starling-coordinator
install -m 600 /dev/null worker.env
echo "STARLING__TOKEN=$(starling token create --name site-1)" > worker.env
systemctl start starling-worker

pid() { systemctl show --property MainPID --value "starling-$1"; }
restarts() { systemctl show --property NRestarts --value "starling-$1"; }
nothing() { :; }
# disturb SIGNAL UNIT: sends the signal to the unit's process, and checks that systemd restarts it.
disturb() {
  local before; before=$(restarts "$2")
  kill "-$1" "$(pid "$2")"
  until [ "$(restarts "$2")" -gt "$before" ] || [ "$SECONDS" -gt 120 ]; do sleep 0.2; done
}
failed=0 want=
for what in nothing "disturb KILL coordinator" "disturb KILL worker" "disturb STOP coordinator" "disturb STOP worker"; do
  id=$(starling run submit run.toml | sed 's/submitted \([^:]*\):.*/\1/')
  sleep 1; $what
  until state=$(starling run list --json 2> /dev/null | grep "\"$id\"" | grep -E 'finished|failed') || [ "$SECONDS" -gt 180 ]; do sleep 0.3; done
  digest=$(grep -o '"model_digest":"[0-9a-f]*' <<< "$state" | cut -d '"' -f 4)
  : "${want:=$digest}"
  if [ -n "$digest" ] && [ "$digest" = "$want" ]; then verdict=ok; else verdict=FAILED failed=$((failed + 1)); fi
  printf '%-26s %s  %s\n' "$what" "${digest:0:12}" "$verdict"
done
systemctl stop starling-worker starling-coordinator

cat > decentralised.toml << 'END'
name = "peers"
mode = "decentralised"
rounds = 30
[model]
kind = "lenet"
[data]
name = "digits"
partition = { kind = "iid" }
[algorithm]
kind = "sgp"
[local]
steps = 20
batch = 32
lr = 0.05
[topology]
kind = "ring"
nodes = 3
END
for peer in 1 2 3; do
  unit=starling-peer$peer
  sed "s/starling-peer/$unit/g; s/peer\.toml/peer$peer.toml/; s/identity\.pem/identity$peer.pem/g" /etc/systemd/system/starling-peer.service > "/etc/systemd/system/$unit.service"
  starling ca peer --dir . --name "peer-$peer" --to "identity$peer.pem" > /dev/null
  cat > "peer$peer.toml" << END
name = "peer-$peer"
run = "/etc/starling/decentralised.toml"
listen = "127.0.0.1:708$peer"
bootstrap = ["127.0.0.1:7081"]
identity = "/run/$unit/identity$peer.pem"
state_dir = "/var/lib/$unit"
[share]
index = $((peer - 1))
of = 3
[data.digits]
kind = "digits"
END
done
systemctl daemon-reload
systemctl start starling-peer1 starling-peer2 starling-peer3
sleep 1; disturb KILL peer2
finished() { starling peer observe --once --json --peer 127.0.0.1:7081 2> /dev/null | grep -o '"phase":"finished"' | wc -l; }
until [ "$(finished)" = 3 ] || [ "$SECONDS" -gt 240 ]; do sleep 0.5; done
if [ "$(finished)" = 3 ]; then verdict=ok; else verdict=FAILED failed=$((failed + 1)); fi
printf '%-26s %s  %s\n' "disturb KILL peer" "3 finished  " "$verdict"
systemctl stop starling-peer1 starling-peer2 starling-peer3
if [ -z "$(systemctl --failed --quiet --plain)" ]; then printf '%-26s %s  ok\n' "stop" "in order    "; else systemctl --failed; failed=$((failed + 1)); fi
exit "$failed"
