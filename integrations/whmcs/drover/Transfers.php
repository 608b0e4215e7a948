<?php

declare(strict_types=1);

namespace Drover;

use WHMCS\Database\Capsule;

/**
 * Transfers the VPSes whose services belong to another client now.
 *
 * WHMCS calls no module function and no hook when staff move a service. It only writes to its activity log, so this
 * class compares the owners after such an entry, after a merge of clients, and at every cron run.
 */
final class Transfers
{
    /** @param array<string, mixed> $entry of the activity log */
    public static function afterLogEntry(array $entry): void
    {
        if (stripos($entry['description'] ?? '', 'Moved Service') === 0) {
            // The entry may be written before the service is changed.
            register_shutdown_function(self::run(...));
        }
    }

    public static function run(): void
    {
        $seconds = PHP_SAPI === 'cli' ? Api::COMMAND : Api::CHECKOUT;
        foreach (Capsule::table('tblservers')->where('type', 'drover')->get() as $server) {
            $owners = Capsule::table('tblhosting')->where('server', $server->id)->pluck('userid', 'id')->all();
            $params = Storefront::serverParams($server);
            $moved = [];
            // Without waiting for an unreachable cluster: the next cron run tries again.
            $probe = fn (Api $api): array => $api->get('whoami');
            $isUp = $owners && _drover_run('transfer', $params, $probe, Api::PAGE) === 'success';
            $isUp && _drover_run('transfer', $params, function (Api $api) use ($params, $owners, &$moved): void {
                $moved = self::moved($api, $params, $owners);
            }, $seconds);
            $deadline = time() + $seconds;
            foreach ($moved as $service) {
                time() < $deadline && self::transfer($service, $seconds);
            }
        }
    }

    /**
     * @param array<string, mixed> $params of the server
     * @param array<int, int|string|null> $owners clients by service
     * @return list<array<string, mixed>> the parameters of each service that needs a transfer
     */
    private static function moved(Api $api, array $params, array $owners): array
    {
        $moved = [];
        foreach ($api->all('domains', 'domains') as $domain) {
            $id = (int) ($domain['externalId'] ?? 0);
            $service = ['serviceid' => $id, 'userid' => $owners[$id] ?? 0] + $params;
            $isService = $service['userid'] && $domain['name'] === 'domains/' . _drover_id($params, $id);
            if ($isService && Vps::needsTransfer($domain['spec']['labels']['tenant'] ?? '', _drover_tenant($service))) {
                $moved[] = $service;
            }
        }
        return $moved;
    }

    /** @param array<string, mixed> $service */
    private static function transfer(array $service, int $seconds): void
    {
        $outcome = _drover_run('transfer', $service, function (Api $api, string $domain) use ($service): void {
            $client = (array) Capsule::table('tblclients')->find($service['userid']);
            (new Vps($api, $domain))->transferTo(_drover_tenant($service), fn () => _drover_client_name($client));
        }, $seconds);
        if ($outcome !== 'success') {
            $text = "Drover: the VPS of Service ID: {$service['serviceid']} still belongs to its previous client";
            logActivity("$text: $outcome", (int) $service['userid']);
        }
    }
}
