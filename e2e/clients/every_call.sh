# shellcheck shell=bash
# Makes every REST call at least once. manual.py runs it after prelude.sh, and fails if the OpenAPI
# document has a call that is missing here.

api() {
    echo "$1 /v1/$2" >>calls
    curl -X "$1" "$DROVER_URL/v1/$2" -sSN --fail-with-body -H "Authorization: Bearer $DROVER_TOKEN" ${3:+-d "$3"}
}

# Waits for the operation on standard input, which must succeed.
finished() { api GET "$(jq -r .name):wait" | jq -e '.state == "OPERATION_STATE_SUCCEEDED"'; }

# rejected ERROR METHOD PATH [BODY]: the call must fail with this gRPC code or reason.
rejected() {
    local response
    response=$(api "${@:2}" 2>/dev/null || true)
    echo "$response"
    jq -en --arg error "$1" 'input.error | any(.status, .details[]?.reason; . == $error)' <<<"$response"
}

# Authentication
api GET whoami
api GET openapi.json > ./openapi.json
api GET signIn
api GET oidcProvider
rejected INVALID_ARGUMENT PUT oidcProvider '{"provider": {"clientId": "drover"}}'
api DELETE oidcProvider
rejected NO_IDENTITY_PROVIDER POST signIn:begin '{}'
rejected NO_IDENTITY_PROVIDER POST signIn:finish '{}'
api POST signIn:end

# Settings
api PATCH settings '{"settings": {"branding": {"supportUrl": "mailto:help@example.com"}}, "updateMask": "branding.supportUrl"}'
api GET settings
api GET branding

# Networks and images
api POST networks '{"network": {"name": "networks/back", "subnet": "192.168.7.0/24"}}'
api GET networks
api GET networks/back
api PATCH networks/back '{"network": {"blocked": ["192.168.7.9"]}, "updateMask": "blocked"}'
api GET 'addressHolders?address=192.168.7.9&time=2026-01-01T00:00:00Z'
api POST floatingAddresses '{"floatingAddress": {"name": "floatingAddresses/vip", "network": "networks/back"}}'
api GET floatingAddresses
api GET floatingAddresses/vip
api PATCH floatingAddresses/vip '{"floatingAddress": {"reverseDns": "vip.example.org"}, "updateMask": "reverseDns"}'
api DELETE floatingAddresses/vip
api DELETE networks/back
api GET images
api GET images/debian13
head -c 1M /dev/urandom > noise.raw
vpsctl image import noise --file noise.raw --format raw
api PATCH images/noise '{"image": {"visibility": "IMAGE_VISIBILITY_PUBLIC"}, "updateMask": "visibility"}'
api DELETE images/noise
head -c 1M /dev/urandom > upload.raw
curl -sS --fail-with-body -H "Authorization: Bearer $DROVER_TOKEN" --data-binary @upload.raw \
    "$DROVER_URL/v1/images/upload:upload?format=IMAGE_FORMAT_RAW&details.title=Noise" | jq -e '.details.title == "Noise"'
api DELETE images/upload
rejected INVALID_ARGUMENT POST images/download:download '{"url": "debian.qcow2"}'

# The catalogue. Nothing is downloaded: the entry is deleted before the pull.
api POST catalogEntries '{"entry": {"name": "catalogEntries/coverage",
  "source": {"url": "http://images.invalid/disk.qcow2", "checksumUrl": "http://images.invalid/SHA256SUMS"}}}'
api GET catalogEntries
api PATCH catalogSettings '{"settings": {"keepVersions": 2}, "updateMask": "keepVersions"}'
api DELETE catalogEntries/coverage
rejected NOT_FOUND POST catalogEntries/coverage:pull

# Domains
api POST domains '{"domain": {"name": "domains/web2", "spec": {"vcpus": 1, "memoryBytes": 268435456,
  "disks": [{"image": "images/debian13"}], "interfaces": [{"network": "networks/lan"}], "cloudInit": {}}}}' | finished
api GET domains/web2
api GET 'domains/web2/metrics?range=METRICS_RANGE_LIVE' | jq -e '.step == "5s"'
api GET 'domains/web2/diagnosis?port=443&source=203.0.113.7' | jq -e '.port == 443'
api PATCH domains/web2 '{"domain": {"spec": {"labels": {"tier": "gold"}}}, "updateMask": "spec.labels"}'
api GET 'domains?labels=tier=gold&search=web'
api POST domains/web2:upgradeVmm || echo "no VMM"
api POST domains/web2:save | finished
api POST domains/web2:start | finished
api POST domains/web2:stop '{"force": true}' | finished
api POST domains/web2:resize '{"vcpus": 2}' | finished
rejected INVALID_FIELD POST domains/web2:updatePortForwards '{"add": [{"guestPort": 80}]}'
api POST domains/web2:addInterface '{"interface": {"network": "networks/lan"}}' | finished
api POST domains/web2:removeInterface "$(api GET domains/web2 | jq '.spec.interfaces[-1] | {mac}')" | finished
api POST domains/web2:setSystem '{"system": {}}' | finished
api POST domains/web2:stop '{"force": true}' | finished
api POST domains/web2:rescue '{"image": "images/debian13"}' | finished
api POST domains/web2:stop '{"force": true}' | finished
api POST domains/web2:endRescue | finished
api POST domains/web2:migrate | finished

# Self-service
api POST domains/web2:setHostName '{"hostName": "www"}'
rejected INVALID_ARGUMENT POST domains/web2:setAliasAddresses '{"network": "networks/back"}'
api POST domains/web2:setFirewall '{"incoming": "FIREWALL_ACTION_ACCEPT"}'
rejected INVALID_ARGUMENT POST domains/web2:insertMedium '{"image": "images/debian13", "drive": 3}'
api POST domains/web2:ejectMedium | finished
api POST domains/web2:enterRescue '{"image": "images/debian13"}' | jq '{name: .operation}' | finished
api POST domains/web2:restart '{"force": true}' | finished
api POST domains/web2:stop '{"force": true}' | finished
api POST domains/web2:endRescue | finished

# Volumes and snapshots
api GET pools
api POST volumes '{"volume": {"name": "volumes/data", "sizeBytes": 1073741824}, "domain": "domains/web2"}' | finished
api POST volumes/data:attach '{"domain": "domains/web2"}'
api GET 'volumes?domain=domains/web2'
api POST volumes/data:detach
api POST volumes/data:resize '{"sizeBytes": 1074790400}' | finished
api GET volumes/data
api DELETE volumes/data
api POST snapshots '{"name": "snapshots/monday", "domain": "domains/web2"}' | finished
api GET 'snapshots?domain=domains/web2'
api GET snapshots/monday
api POST images '{"name": "images/template", "snapshot": "snapshots/monday"}' | tail -n 1 | jq -e .image.digest
api DELETE images/template
api POST snapshots/monday:restore | finished
api DELETE snapshots/monday
api POST images/captured:capture '{"domain": "domains/web2"}' | finished
api DELETE images/captured

# Backups. The target is a directory that only the controllers see, so no node can write a backup.
mkdir backups
key=$(vpsctl backup key create master.key -o json | jq -r .public_key)
api POST backupTargets '{"target": {"name": "backupTargets/coverage", "directory": "'"$PWD"'/backups",
  "masterPublicKey": "'"$key"'"}}'
api PATCH backupTargets/coverage '{"target": {"keepDeleted": "3600s"}, "updateMask": "keepDeleted"}'
api GET backupTargets
api POST cluster:takeOver
rejected NOT_FOUND POST backups '{"domain": "domains/web9"}'
api GET 'backups?domain=domains/web2'
backup=backups/$(cat /proc/sys/kernel/random/uuid)
rejected NOT_FOUND GET "$backup"
rejected NOT_FOUND POST "$backup:verify"
rejected NOT_FOUND POST "$backup:restore" '{"extraDisk": {}}'
rejected NOT_FOUND DELETE "$backup"
rejected NOT_FOUND POST domains/web9:ejectBackup
rejected NOT_FOUND POST domains/web9:setScheduledBackups '{"enabled": true}'
rejected INVALID_ARGUMENT POST backups:import '{"name": "'"$backup"'", "target": "backupTargets/coverage"}'
rejected INVALID_ARGUMENT POST domains:recreate '{"domain": {"name": "domains/web9"}}'
api DELETE backupTargets/coverage
api DELETE domains/web2 | finished

# Nodes and operations
api GET nodes
api GET nodes/host3
api PATCH nodes/host3 '{"node": {"labels": {"rack": "b"}}}'
api POST nodes/host3:cordon
api GET nodes/host3/drainPlan
api GET drainEstimates
drain=$(api POST nodes/host3:drain | jq -r .name)
api GET "$drain:watch"
api GET "$drain"
rejected FAILED_PRECONDITION POST "$drain:cancel"
api GET 'operations?target=nodes/host3'
api POST nodes/host3:uncordon
api POST nodes/host3:setBandwidth '{"copyBandwidthMax": 0}'
api POST nodes/host3:prepareMaintenance | finished
api POST nodes/host3:startMaintenance | finished
api GET nodes/host3/bases
api POST nodes/host3:endMaintenance | finished
rejected FAILED_PRECONDITION POST nodes/host3:declareDead '{"isOff": true}'
rejected FAILED_PRECONDITION POST nodes/host3:rebuild '{"validateOnly": true}'
rejected NOT_FOUND POST nodes/host9:readmit
rejected NO_ORPHAN POST nodes/host3:resolveOrphan '{"uid": "none"}'
api POST nodes/host9:createJoinToken
rejected NOT_FOUND POST nodes/host8:revoke
rejected NOT_FOUND DELETE nodes/host9

# The cluster and its tokens
api GET cluster
api GET 'findings?node=nodes/host3'
api GET 'machineReport?node=nodes/host3'
api GET cluster/balancePlan
api POST cluster:balance | finished
api GET cluster/policy
api PUT cluster/policy '{"policy": {"balance": {"enabled": false, "movesPerHour": 6}}}'
api GET cluster/links
api POST cluster:requireTls
rejected ALREADY_EXISTS POST members '{"id": 1, "address": "localhost:7400"}'
rejected NOT_FOUND POST members/4:replace
rejected NOT_FOUND DELETE members/4
api POST tokens '{"token": {"name": "tokens/panel", "role": "ROLE_SUPPORT"}, "lifetime": "86400s"}'
api GET tokens
api POST tokens/panel:rotate
api POST tokens/panel:revoke
api GET 'audit?pageSize=5'
vpsctl cluster backup cluster.backup

# Events and changes
revision=$(api GET 'events?pageSize=10' | jq -r .revision)
api POST nodes/host3:cordon
head -n 1 <(api GET "events:watch?fromRevision=$revision")
head -n 2 <(api GET "changes:watch?cursor=$revision&collections=nodes")
api POST nodes/host3:uncordon

# Plans and tenants
plan='{"plan": {"name": "plans/coverage", "vcpus": 1, "memoryBytes": 536870912, "diskBytes": 1073741824,
  "network": "networks/lan", "bitsPerSecond": 1000000000, "snapshots": 2, "backups": 4, "metadata": {"hour": "0.006"},
  "trafficBytes": 1099511627776, "thresholds": [{"percent": 80},
    {"percent": 100, "action": "TRAFFIC_ACTION_SLOW", "bitsPerSecond": 10000000},
    {"percent": 150, "action": "TRAFFIC_ACTION_SUSPEND"}]}}'
api POST plans "$plan"
api POST locations '{"location": {"name": "locations/coverage"}}'
api PUT locations/coverage '{"location": {"displayName": "Frankfurt"}}'
api GET locations
api GET 'stock?plan=plans/coverage' | jq -e '.stock[0].limitedBy == "nodes"'
api DELETE locations/coverage
api GET plans
api POST tenants '{"tenant": {"name": "tenants/coverage", "displayName": "Acme Ltd", "externalId": "client 7"}}'
api PATCH tenants/coverage '{"tenant": {"quota": {"domains": 5, "vcpus": 20}}, "updateMask": "quota"}'
api GET tenants/coverage
api GET tenants

# Webhooks
api POST webhooks '{"webhook": {"name": "webhooks/coverage", "url": "http://localhost:8053/drover",
  "reasons": ["REVERSE_DNS_CHANGED"]}}' | jq -r .secret
api GET webhooks
api PATCH webhooks/coverage '{"rotateSecret": true}' | jq -r .secret

# Orders
order='{"tenant": "tenants/coverage", "plan": "plans/coverage", "image": "images/debian13", "externalId": "service-42",
  "cloudInit": {"hostName": "shop.example.org"}, "requestId": "'$(cat /proc/sys/kernel/random/uuid)'"}'
api POST domains:order "$(jq '.validateOnly = true' <<< "$order")"
api POST domains:order "$order"
api POST domains:order "$order" | finished
vps=$(api GET 'externalIds:find?collection=domains&tenant=tenants/coverage&externalId=service-42' | jq -r .name)
api POST externalIds:set '{"name": "plans/coverage", "externalId": "product 3"}'

# Changes to a VPS
api GET "$vps/guest" || echo "no guest agent"
restart=$(api POST "$vps:setGuestPassword" '{"user": "root", "password": "correct horse", "allowRestart": true}' | jq -r '.operation // empty')
[ -z "$restart" ] || api GET "$restart" | finished
path=$(api POST "$vps:createConsoleLink" | jq -r .path)
api POST consoleLinks:redeem '{"secret": "'"${path#*=}"'"}'

api POST tenants/coverage:createLink
ssh-keygen -q -t ed25519 -N '' -f stored-key
stored=$(api POST sshKeys '{"sshKey": {"tenant": "tenants/coverage", "publicKey": "'"$(cat stored-key.pub)"'"}}' | jq -r .name)
api GET 'sshKeys?tenant=tenants/coverage'
api DELETE "$stored"

address=$(api POST "$vps:addAddress" | jq -r .address)
api POST "$vps:setReverseDns" '{"address": "'"$address"'", "hostName": "mail.example.org"}'
api POST "$vps:removeAddress" '{"address": "'"$address"'"}'
api GET webhooks/coverage/deliveries
api POST webhooks/coverage:retry

api PUT plans/coverage "$(jq '.plan.vcpus = 2' <<< "$plan")"
api GET 'plans/coverage?version=1'
api POST "$vps:changePlan" '{"plan": "plans/coverage"}' | jq -e '.changedNow == ["vcpus"]'
api POST "$vps:stop" '{"force": true}' | finished
ssh-keygen -q -t ed25519 -N '' -f coverage-key
api POST "$vps:reinstall" '{"cloudInit": {"sshAuthorizedKeys": ["'"$(cat coverage-key.pub)"'"]}}' | finished

api POST "$vps:suspend" '{"reason": "invoice 1042 is overdue"}'
rejected SUSPENDED POST "$vps:start"
api POST "$vps:unsuspend"

# A tenant's account
api POST resources:setMetadata '{"tenant": "tenants/coverage", "name": "'"$vps"'", "metadata": {"displayName": "shop"}, "updateMask": "displayName"}'
api GET 'resources?tenant=tenants/coverage&collection=domains&displayName=shop' | jq -e '.totalSize == 1'
firewall=$(api POST sharedFirewalls '{"tenant": "tenants/coverage"}' | jq -r .name)
api PATCH "$firewall" '{"applyTo": {"labelSelectors": ["role=web"]}}'
api DELETE "$firewall"
group=$(api POST placementGroups '{"tenant": "tenants/coverage"}' | jq -r .name)
api POST "$vps:setPlacementGroup" '{"placementGroup": "'"$group"'"}'
api DELETE "$group"

# Prices and statements
api PUT priceList '{"priceList": {"currency": "EUR"}}'
api GET priceList | jq -e '.currency == "EUR"'
api POST tenants/coverage:addCredit '{"amount": "1.50", "reason": "Outage"}'
api GET tenants/coverage/statement | jq -e '.total == "-1.50"'
api GET statements

# Abuse
reported=$(api GET "$vps" | jq -r '.addresses[0]')
api GET "abuse:find?address=$reported"
api GET 'abuse/topSenders?count=5'
api POST "$vps:isolate" '{"reason": "sends spam"}'
vpsctl abuse find "$reported" | grep 'isolated .*sends spam'
vpsctl abuse top --at "$(date -R)"
api POST "$vps:endIsolation"

# Usage
api GET "$vps/usage?hours=24"
api GET usage/month
api GET "$vps/trafficPeriods"
vpsctl usage periods "$vps"
cursor=$(api GET usage:export | tee usage.ndjson | tail -n 1 | jq -r .cursor)
api GET "usage:export?cursor=$cursor&includeOpen=true"
vpsctl usage export --include-open > usage.csv

# Termination
api POST "$vps:terminate"
api POST "$vps:undoTermination"
api POST "$vps:terminate" '{"undoPeriod": "0s"}'
delete_tenant tenants/coverage
api DELETE plans/coverage
api DELETE webhooks/coverage
