<?php

/**
 * Drover's provisioning module for WHMCS. docs/billing.md says how it is set up.
 *
 * It keeps no state. Client 7 is the tenant `whmcs-7` and service 42 the domain `whmcs-42`, so every command can be
 * run again. The server's user name, if there is one, stands in place of `whmcs`.
 */

declare(strict_types=1);

use Drover\Api;
use Drover\ApiError;
use WHMCS\Database\Capsule;

defined('WHMCS') || exit;

require_once __DIR__ . '/Api.php';

function drover_MetaData(): array
{
    return [
        'DisplayName' => 'Drover',
        'APIVersion' => '1.1',
        'RequiresServer' => true,
        'DefaultNonSSLPort' => '7443',
        'DefaultSSLPort' => '7443',
        'ServiceSingleSignOnLabel' => 'Open the console',
    ];
}

function drover_ConfigOptions(): array
{
    return [
        'Plan' => ['Type' => 'text', 'Description' => 'One of vpsctl plan list'],
        'Image' => ['Type' => 'text', 'Description' => 'One of vpsctl image list, unless an option "Image" names it'],
    ];
}

function drover_TestConnection(array $params): array
{
    $outcome = _drover_run(__FUNCTION__, $params, function (Api $api) {
        if (!in_array('OrderDomain', $api->get('whoami')['methods'], true)) {
            throw new ApiError('the token may not order: make one with vpsctl token create whmcs --role billing');
        }
    });
    return ['success' => $outcome === 'success', 'error' => $outcome === 'success' ? '' : $outcome];
}

function drover_CreateAccount(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) use ($params) {
        $tenant = 'tenants/' . _drover_id($params, $params['userid']);
        $client = $params['clientsdetails'];
        $name = html_entity_decode(($client['companyname'] ?? '') ?: "{$client['firstname']} {$client['lastname']}");
        $described = ['name' => $tenant, 'displayName' => substr(preg_replace('/\p{Cc}/u', ' ', $name) ?? '', 0, 240)];
        _drover_unless('ALREADY_EXISTS', fn () => $api->change('tenants', ['tenant' => $described]));
        $ordered = _drover_unless('EXTERNAL_ID_TAKEN', fn () => $api->change('domains:order', [
            'name' => $domain,
            'tenant' => $tenant,
            'externalId' => (string) $params['serviceid'],
            'plan' => _drover_name('plans', $params['configoption1']),
            'image' => _drover_name('images', ($params['configoptions']['Image'] ?? '') ?: $params['configoption2']),
            'cloudInit' => _drover_cloud_init($params),
        ]));
        if ($ordered === null) {
            $api->change("$domain:undoTermination");
            $api->change("$domain:unsuspend");
        }
        if ($operation = $ordered['name'] ?? $api->get($domain)['operation'] ?? null) {
            $api->wait($operation);
        }
        $addresses = $api->get($domain)['addresses'];
        Capsule::table('tblhosting')->where('id', $params['serviceid'])->update([
            'username' => 'root',
            'dedicatedip' => $addresses[0],
            'assignedips' => implode("\n", array_slice($addresses, 1)),
        ]);
    });
}

function drover_SuspendAccount(array $params): string
{
    $body = ['reason' => trim($params['suspendreason'] ?? '') ?: 'by the provider'];
    return _drover_run(__FUNCTION__, $params, fn (Api $api, string $domain) => $api->change("$domain:suspend", $body));
}

function drover_UnsuspendAccount(array $params): string
{
    return _drover_run(__FUNCTION__, $params, fn (Api $api, string $domain) => $api->change("$domain:unsuspend"));
}

/** For seven days, CreateAccount brings the VPS back with its data. */
function drover_TerminateAccount(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) {
        _drover_unless('NOT_FOUND', fn () => $api->change("$domain:terminate"));
    });
}

function drover_ChangePackage(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) use ($params) {
        $plan = _drover_name('plans', $params['configoption1']);
        $api->wait($api->change("$domain:changePlan", ['plan' => $plan])['operation']);
    });
}

function drover_ChangePassword(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) use ($params) {
        $api->change("$domain:setGuestPassword", ['user' => 'root', 'password' => $params['password']]);
    });
}

/** Once a day for each server. WHMCS counts in MiB. */
function drover_UsageUpdate(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api) use ($params) {
        foreach ($api->all('usage/month', 'usage') as $usage) {
            $service = (int) ($usage['externalId'] ?? 0);
            if ($usage['domain'] !== 'domains/' . _drover_id($params, $service)) {
                continue;
            }
            $mib = fn (string $field) => (int) ($usage[$field] ?? 0) >> 20;
            Capsule::table('tblhosting')->where(['id' => $service, 'server' => $params['serverid']])->update([
                'diskusage' => $mib('diskAllocatedBytes'),
                'disklimit' => $mib('diskBytes'),
                'bwusage' => $mib('trafficBytes'),
                'bwlimit' => $mib('trafficLimitBytes'),
                'lastupdate' => date('Y-m-d H:i:s'),
            ]);
        }
    });
}

function drover_ClientArea(array $params): array
{
    // Errors are for the staff's log.
    $facts = ['State' => 'not known at the moment'];
    _drover_run(__FUNCTION__, $params, function (Api $api, string $name) use (&$facts) {
        [$domain, $month] = [$api->get($name), $api->get("$name/usage", ['hours' => 1])['month']];
        $gib = fn (string|int $bytes) => round($bytes / 2 ** 30, 1) . ' GiB';
        $limit = isset($month['trafficLimitBytes']) ? ' of ' . $gib($month['trafficLimitBytes']) : '';
        $waits = isset($domain['nextVcpus']) || isset($domain['nextMemoryBytes']);
        $facts = array_filter([
            'State' => strtolower(substr($domain['state'], strlen('DOMAIN_STATE_'))),
            'Suspended' => $domain['contract']['suspension']['reason'] ?? null,
            'Addresses' => implode(', ', $domain['addresses']),
            'Size' => "{$domain['spec']['vcpus']} vCPU, {$gib($domain['spec']['memoryBytes'])}"
                . ($waits ? ' (restart it for its new size)' : ''),
            'Disk' => $gib($month['diskBytes']),
            'Traffic this month' => $gib($month['trafficBytes'] ?? 0) . $limit,
        ]);
    });
    $variables = ['facts' => $facts, 'service' => (int) $params['serviceid']];
    return ['tabOverviewModuleOutputTemplate' => 'overview.tpl', 'templateVariables' => $variables];
}

function drover_ServiceSingleSignOn(array $params): array
{
    $outcome = _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) use (&$link) {
        $link = $api->url . $api->change("$domain:createConsoleLink")['path'];
    });
    return $link ? ['success' => true, 'redirectTo' => $link] : ['success' => false, 'errorMsg' => $outcome];
}

/** Answers as WHMCS expects it: `success`, or the error. The log gets no parameters, as they have secrets. */
function _drover_run(string $function, array $params, callable $work): string
{
    $domain = 'domains/' . _drover_id($params, $params['serviceid'] ?? 0);
    try {
        $work(new Api($params), $domain);
        return 'success';
    } catch (Exception $error) {
        logModuleCall('drover', $function, $domain, $error->getMessage());
        // WHMCS shows it as HTML, and it may quote what a customer typed.
        return htmlspecialchars($error->getMessage(), ENT_NOQUOTES | ENT_SUBSTITUTE);
    }
}

/** The call's answer, or null for the one error that means it was done before. */
function _drover_unless(string $reason, callable $call): ?array
{
    try {
        return $call();
    } catch (ApiError $error) {
        return $error->reason === $reason ? null : throw $error;
    }
}

function _drover_id(array $params, int|string $number): string
{
    return rawurlencode(strtolower(trim($params['serverusername'] ?? '')) ?: 'whmcs') . '-' . (int) $number;
}

function _drover_name(string $collection, string $typed): string
{
    return "$collection/" . basename(strtolower(trim($typed)));
}

/** Root's password goes to the guest as a hash. With keys, in a custom field "SSH keys", it is for the console alone. */
function _drover_cloud_init(array $params): array
{
    $typed = html_entity_decode($params['customfields']['SSH keys'] ?? '');
    $keys = array_values(array_filter(array_map('trim', preg_split('/[\r\n]+/', $typed))));
    $config = ['disable_root' => false];
    if (($params['password'] ?? '') !== '') {
        $hash = crypt($params['password'], '$6$rounds=100000$' . bin2hex(random_bytes(8)));
        $config['chpasswd'] = ['expire' => false, 'users' => [['name' => 'root', 'password' => $hash]]];
    }
    if (!$keys) {
        $config['ssh_pwauth'] = true;
        $config['write_files'] = [['path' => '/etc/ssh/sshd_config.d/40-root.conf', 'content' => "PermitRootLogin yes\n"]];
    }
    return [
        'hostName' => $params['domain'] ?? '',
        'sshAuthorizedKeys' => $keys,
        'userData' => "#cloud-config\n" . json_encode($config, JSON_UNESCAPED_SLASHES),
    ];
}
