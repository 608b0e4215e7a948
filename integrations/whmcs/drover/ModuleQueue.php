<?php

declare(strict_types=1);

namespace Drover;

use WHMCS\Database\Capsule;

/** Repeats the failed commands in WHMCS's module queue, where they would otherwise wait for staff. */
final class ModuleQueue
{
    private const PERIOD_SECONDS = 3 * 86400;
    /** A command is repeated only while the cluster responds, so an outage uses none of these. */
    private const RETRIES_MAX = 3;
    /** Seconds after which a cron run starts no further command. */
    private const RUN_SECONDS = 120;

    public static function retry(): void
    {
        $deadline = time() + self::RUN_SECONDS;
        $entries = Capsule::table('tblmodulequeue')
            ->where(['module_name' => 'drover', 'service_type' => 'service', 'completed' => 0])
            ->where('num_retries', '<', self::RETRIES_MAX)
            ->where('created_at', '>', date('Y-m-d H:i:s', time() - self::PERIOD_SECONDS));
        $isReachable = [];
        foreach ($entries->orderBy('id')->get() as $entry) {
            $service = Capsule::table('tblhosting')->find($entry->service_id);
            $command = $service && time() < $deadline ? self::command($entry->module_action, $service) : null;
            if ($command !== null && ($isReachable[$service->server] ??= self::responds((int) $service->server))) {
                $isDone = localAPI($command, ['serviceid' => $service->id])['result'] === 'success';
                Capsule::table('tblmodulequeue')->where('id', $entry->id)
                    ->update($isDone ? ['completed' => 1] : ['num_retries' => $entry->num_retries + 1]);
            }
        }
    }

    /** The API command that repeats the action, unless the customer has paid or staff have stepped in meanwhile. */
    private static function command(string $action, object $service): ?string
    {
        $status = $service->domainstatus;
        $isInService = in_array($status, ['Active', 'Suspended'], true);
        // Services without a billing cycle have the due date 0000-00-00.
        $isOverdue = $service->nextduedate > '1970' && $service->nextduedate < date('Y-m-d');
        $isCancelled = fn (): bool => Capsule::table('tblcancelrequests')->where('relid', $service->id)->exists();
        return match ($action) {
            'CreateAccount' => $status === 'Pending' ? 'ModuleCreate' : null,
            'SuspendAccount' => $status === 'Active' && $isOverdue ? 'ModuleSuspend' : null,
            'UnsuspendAccount' => $status === 'Suspended' && !$isOverdue ? 'ModuleUnsuspend' : null,
            'TerminateAccount' => $isInService && ($isOverdue || $isCancelled()) ? 'ModuleTerminate' : null,
            'ChangePackage' => $isInService ? 'ModuleChangePackage' : null,
            default => null,
        };
    }

    private static function responds(int $serverId): bool
    {
        $server = Capsule::table('tblservers')->find($serverId);
        $probe = fn (Api $api): array => $api->get('whoami');
        return $server && _drover_run('retry', Storefront::serverParams($server), $probe, Api::PAGE) === 'success';
    }
}
