<?php

/**
 * Drover's provisioning module for WHMCS. docs/whmcs.md describes its setup.
 *
 * Client 7 is the tenant `whmcs-7` and service 42 the domain `whmcs-42`, so every command can be
 * run again. The server's user name, if there is one, stands in place of `whmcs`.
 */

declare(strict_types=1);

use Drover\Api;
use Drover\ApiError;
use Drover\Order;
use Drover\Vps;
use WHMCS\Database\Capsule;
use WHMCS\Module\Server\CustomAction;
use WHMCS\Module\Server\CustomActionCollection;

defined('WHMCS') || exit;

require_once __DIR__ . '/Api.php';
require_once __DIR__ . '/Order.php';
require_once __DIR__ . '/Vps.php';

function drover_MetaData(): array
{
    return [
        'DisplayName' => 'Drover',
        'APIVersion' => '1.1',
        'RequiresServer' => true,
        'DefaultNonSSLPort' => '7443',
        'DefaultSSLPort' => '7443',
        'ServiceSingleSignOnLabel' => 'Open the web UI',
    ];
}

function drover_ConfigOptions(): array
{
    return [
        'Plan' => ['Type' => 'text', 'Description' => 'A plan name from vpsctl plan list'],
        'Image' => ['Type' => 'text', 'Description' => 'An image name from vpsctl image list. The option "Image" overrides it'],
        'Location' => ['Type' => 'text', 'Description' => 'Optional: a name from vpsctl location list. The option "Location" overrides it'],
        'Stock' => ['Type' => 'yesno', 'Description' => 'Set the quantity in stock from the free capacity, at every cron run'],
    ];
}

function drover_TestConnection(array $params): array
{
    $outcome = _drover_run(__FUNCTION__, $params, function (Api $api) {
        if (!in_array('OrderDomain', $api->get('whoami')['methods'], true)) {
            throw new ApiError('the token cannot place orders: create one with vpsctl token create whmcs --role billing');
        }
    });
    return ['success' => $outcome === 'success', 'error' => $outcome === 'success' ? '' : $outcome];
}

/** At checkout the customer is waiting, so an accepted order succeeds even if its VPS is still being created. */
function drover_CreateAccount(array $params): string
{
    $atCheckout = defined('CLIENTAREA');
    return _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) use ($params, $atCheckout) {
        $name = _drover_client_name($params['clientsdetails']);
        $vps = new Vps($api, $domain);
        $vps->create(_drover_order($params), _drover_tenant($params), $name, (string) $params['serviceid']);
        $atCheckout ? Api::unless('STILL_RUNNING', $vps->wait(...)) : $vps->wait();
        _drover_store_addresses($params, $vps, ['username' => 'root']);
    }, $atCheckout ? Api::CHECKOUT : Api::COMMAND);
}

function drover_SuspendAccount(array $params): string
{
    $body = ['reason' => trim(html_entity_decode($params['suspendreason'] ?? '')) ?: 'by the provider'];
    return _drover_run(__FUNCTION__, $params, fn (Api $api, string $domain) => $api->change("$domain:suspend", $body));
}

function drover_UnsuspendAccount(array $params): string
{
    return _drover_run(__FUNCTION__, $params, fn (Api $api, string $domain) => (new Vps($api, $domain))->unsuspend());
}

/** For seven days, CreateAccount brings the VPS back with its data. */
function drover_TerminateAccount(array $params): string
{
    return _drover_run(__FUNCTION__, $params, fn (Api $api, string $domain) => (new Vps($api, $domain))->terminate());
}

/** Runs after payment, for a change of the product or of its configurable options. */
function drover_ChangePackage(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) use ($params) {
        $vps = new Vps($api, $domain);
        $operation = $vps->changePlan($params['configoption1'], _drover_add_ons($params));
        _drover_store_addresses($params, $vps);
        $api->wait($operation);
    });
}

/** Without a guest agent, the password is set at the next boot, and a running VPS is restarted. */
function drover_ChangePassword(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api, string $domain) use ($params) {
        $body = ['user' => 'root', 'password' => $params['password']];
        try {
            $api->change("$domain:setGuestPassword", $body + ['allowRestart' => true]);
        } catch (ApiError $error) {
            // An older controller rejects the unknown field.
            $error->field === 'body' ? $api->change("$domain:setGuestPassword", $body) : throw $error;
        }
    });
}

function drover_ClientAreaCustomButtonArray(): array
{
    return ['Start' => 'Start', 'Reboot' => 'Reboot', 'Shut down' => 'Shutdown', 'Power off' => 'PowerOff', 'Hard reset' => 'HardReset'];
}

function drover_AdminCustomButtonArray(): array
{
    return drover_ClientAreaCustomButtonArray();
}

function drover_Start(array $params): string
{
    return _drover_power(__FUNCTION__, $params, 'start');
}

function drover_Reboot(array $params): string
{
    return _drover_power(__FUNCTION__, $params, 'restart');
}

function drover_HardReset(array $params): string
{
    return _drover_power(__FUNCTION__, $params, 'restart', force: true);
}

function drover_Shutdown(array $params): string
{
    return _drover_power(__FUNCTION__, $params, 'stop');
}

function drover_PowerOff(array $params): string
{
    return _drover_power(__FUNCTION__, $params, 'stop', force: true);
}

/** Once a day for each server. WHMCS counts in MiB. */
function drover_UsageUpdate(array $params): string
{
    return _drover_run(__FUNCTION__, $params, function (Api $api) use ($params) {
        $traffic = _drover_traffic($api, (int) $params['serverid']);
        foreach ($api->all('usage/month', 'usage') as $usage) {
            $service = (int) ($usage['externalId'] ?? 0);
            if ($usage['domain'] !== 'domains/' . _drover_id($params, $service)) {
                continue;
            }
            $mib = fn (string $field) => (int) ($usage[$field] ?? 0) >> 20;
            Capsule::table('tblhosting')->where(['id' => $service, 'server' => $params['serverid']])->update([
                'diskusage' => $mib('diskAllocatedBytes'),
                'disklimit' => $mib('diskBytes'),
                'bwusage' => ($traffic[$usage['domain']] ?? 0) >> 20,
                'bwlimit' => $mib('trafficLimitBytes'),
                'lastupdate' => date('Y-m-d H:i:s'),
            ]);
        }
    });
}

function drover_ClientArea(array $params): array
{
    // Errors are for the staff's log.
    $facts = ['State' => 'temporarily unavailable'];
    _drover_run(__FUNCTION__, $params, function (Api $api, string $name) use (&$facts, $params) {
        $facts = (new Vps($api, $name))->facts(_drover_option($params, 'Image'));
    }, Api::PAGE);
    $variables = ['facts' => $facts, 'service' => (int) $params['serviceid']];
    return ['tabOverviewModuleOutputTemplate' => 'overview.tpl', 'templateVariables' => $variables];
}

function drover_ServiceSingleSignOn(array $params): array
{
    return _drover_sign_on(__FUNCTION__, $params, fn (Vps $vps) => $vps->link());
}

/** WHMCS 8.5 and later show these in the sidebar and on the client area's home page. */
function drover_CustomActions(array $params): CustomActionCollection
{
    $actions = new CustomActionCollection();
    $actions->add(CustomAction::factory('drover', 'Manage all servers', 'drover_AccountSingleSignOn', [$params], ['productsso'], true));
    return $actions;
}

function drover_AccountSingleSignOn(array $params): array
{
    $anyTransferred = fn (array $services) => Capsule::table('tblhosting')
        ->whereIn('id', $services)->where('userid', '<>', (int) $params['userid'])->exists();
    return _drover_sign_on(__FUNCTION__, $params, fn (Vps $vps) => $vps->accountLink(_drover_tenant($params), $anyTransferred));
}

function _drover_sign_on(string $function, array $params, callable $create): array
{
    $outcome = _drover_run($function, $params, function (Api $api, string $domain) use (&$link, $create, $params) {
        $vps = new Vps($api, $domain);
        $vps->transferTo(_drover_tenant($params), fn () => _drover_client_name($params['clientsdetails']));
        $link = $create($vps);
    }, Api::CHECKOUT);
    return $link ? ['success' => true, 'redirectTo' => $link] : ['success' => false, 'errorMsg' => $outcome];
}

/** Answers as WHMCS expects it: `success`, or the error. The log gets no parameters, as they have secrets. */
function _drover_run(string $function, array $params, callable $work, int $seconds = Api::COMMAND): string
{
    $domain = 'domains/' . _drover_id($params, $params['serviceid'] ?? 0);
    try {
        // An add-on is called with its parent's service id, so each command would act on the parent's VPS.
        if (!empty($params['addonId'])) {
            throw new ApiError('Drover does not provision add-ons: set the module of this add-on to None');
        }
        $work(_drover_api($params, $seconds), $domain);
        return 'success';
    } catch (Exception $error) {
        logModuleCall('drover', $function, $domain, $error->getMessage());
        // WHMCS shows it as HTML, and it may quote what a customer typed.
        return htmlspecialchars($error->getMessage(), ENT_NOQUOTES | ENT_SUBSTITUTE);
    }
}

function _drover_api(array $params, int $seconds): Api
{
    $host = trim(($params['serverhostname'] ?? '') ?: $params['serverip']);
    $host = str_contains($host, ':') ? '[' . trim($host, '[]') . ']' : $host;
    $port = ($params['serverport'] ?? 0) ?: 7443;
    $url = (empty($params['serversecure']) ? 'http' : 'https') . "://$host:$port";
    $token = ($params['serveraccesshash'] ?? '') ?: $params['serverpassword'];
    // "Secure" is off in a new server's form, so that alone is no decision against TLS.
    return new Api($url, $token, $seconds, allowPlaintext: is_file(__DIR__ . '/allow-plaintext'));
}

function _drover_power(string $function, array $params, string $verb, bool $force = false): string
{
    $outcome = _drover_run($function, $params, fn (Api $api, string $domain) => (new Vps($api, $domain))->power($verb, $force));
    // The error may name nodes, which customers do not see.
    $isShown = $outcome === 'success' || !defined('CLIENTAREA');
    return $isShown ? $outcome : Vps::TRY_AGAIN;
}

function _drover_store_addresses(array $params, Vps $vps, array $more = []): void
{
    $addresses = $vps->addresses();
    Capsule::table('tblhosting')->where('id', $params['serviceid'])
        ->update(['dedicatedip' => $addresses[0], 'assignedips' => implode("\n", array_slice($addresses, 1))] + $more);
}

function _drover_order(array $params): Order
{
    return new Order(
        plan: $params['configoption1'],
        image: _drover_option($params, 'Image') ?: $params['configoption2'],
        location: _drover_option($params, 'Location') ?: $params['configoption3'] ?? '',
        addOns: _drover_add_ons($params),
        hostName: $params['domain'] ?? '',
        sshKeys: html_entity_decode($params['customfields']['SSH keys'] ?? ''),
        password: $params['password'] ?? '',
    );
}

function _drover_add_ons(array $params): array
{
    return Order::addOns(
        _drover_option($params, 'Extra memory'),
        _drover_option($params, 'Extra disk'),
        _drover_option($params, 'Extra IPv4 addresses'),
    );
}

/** The value of a configurable option, whose name may be in any case. */
function _drover_option(array $params, string $name): string
{
    return trim((string) (array_change_key_case($params['configoptions'] ?? [])[strtolower($name)] ?? ''));
}

function _drover_client_name(array $client): string
{
    return html_entity_decode(($client['companyname'] ?? '') ?: trim(($client['firstname'] ?? '') . ' ' . ($client['lastname'] ?? '')));
}

function _drover_tenant(array $params): string
{
    return 'tenants/' . _drover_id($params, $params['userid']);
}

/**
 * Each domain's billable traffic since the last run of the previous month, in bytes.
 *
 * WHMCS bills overage during the last day of its local month, before Drover's month (UTC) ends or after it. Following
 * the usage export puts each byte on exactly one invoice. The state is one row, so a failed run counts nothing twice.
 */
function _drover_traffic(Api $api, int $server): array
{
    if (!Capsule::schema()->hasTable('mod_drover_usage')) {
        Capsule::schema()->create('mod_drover_usage', function ($table) {
            $table->integer('server')->primary();
            $table->longText('state');
        });
    }
    $row = fn () => Capsule::table('mod_drover_usage')->where('server', $server);
    // `closed` and `reported` map a domain to its bytes in and out.
    $state = json_decode($row()->value('state') ?? 'null', true)
        ?? ['since' => strtotime(date('Y-m-01')), 'month' => '', 'cursor' => '', 'closed' => [], 'reported' => []];
    $add = function (array &$sums, string $domain, int $in, int $out) {
        $sums[$domain] = [($sums[$domain][0] ?? 0) + $in, ($sums[$domain][1] ?? 0) + $out];
    };
    if ($state['month'] !== date('Y-m')) {
        foreach ($state['reported'] as $domain => [$in, $out]) {
            $add($state['closed'], $domain, -$in, -$out);
        }
        $state = ['month' => date('Y-m'), 'reported' => [], 'closed' => array_filter($state['closed'], 'array_filter')] + $state;
    }
    $totals = $state['closed'];
    $plans = $isFree = $traffic = [];
    $receive = function (array $page) use (&$state, &$totals, &$plans, $add) {
        foreach ($page['records'] ?? [] as $record) {
            $bytes = [(int) ($record['consumed']['netInBytes'] ?? 0), (int) ($record['consumed']['netOutBytes'] ?? 0)];
            if (strtotime($record['hour']) >= $state['since']) {
                $add($totals, $record['domain'], ...$bytes);
                isset($page['open']) || $add($state['closed'], $record['domain'], ...$bytes);
            }
            if (isset($record['provisioned']['plan'])) {
                $plans[$record['domain']] = [$record['provisioned']['plan'], $record['provisioned']['planVersion']];
            }
        }
        $state['cursor'] = $page['cursor'] ?? $state['cursor'];
    };
    try {
        $api->stream('usage:export', ['cursor' => $state['cursor'], 'includeOpen' => 'true'], $receive);
        foreach ($totals as $domain => [$in, $out]) {
            [$plan, $version] = $plans[$domain] ?? ['', 0];
            $isFree["$plan/$version"] ??= $plan
                && isset(Api::unless('NOT_FOUND', fn () => $api->get($plan, ['version' => $version]))['incomingIsFree']);
            $traffic[$domain] = max(0, $isFree["$plan/$version"] ? $out : $in + $out);
        }
        $state['reported'] = $totals;
        return $traffic;
    } catch (ApiError $error) {
        // All records that are still kept are newer than such a cursor.
        $state['cursor'] = $error->reason === 'CURSOR_TOO_OLD' ? '' : $state['cursor'];
        throw $error;
    } finally {
        $row()->updateOrInsert(['server' => $server], ['state' => json_encode($state)]);
    }
}

function _drover_id(array $params, int|string $number): string
{
    return rawurlencode(strtolower(trim($params['serverusername'] ?? '')) ?: 'whmcs') . '-' . (int) $number;
}
