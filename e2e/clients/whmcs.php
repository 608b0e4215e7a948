<?php

/**
 * A VPS's whole life through the WHMCS module, against a lab's cluster.
 *
 * WHMCS itself is not free, so this calls the module's functions as its documentation says, with the libraries that
 * WHMCS gives them: Laravel's database and Smarty.
 *
 * With the arguments COMMAND PARAMS [SQL], it runs one command or hook instead, and prints the result and the service
 * as JSON. controller/tests/billing/clients/ uses that.
 */

declare(strict_types=1);

use Illuminate\Database\Capsule\Manager as Capsule;

const WHMCS = true;

require 'Illuminate/Database/autoload.php';
require 'smarty4/Smarty.class.php';
require __DIR__ . '/stand-ins/CustomAction.php';
require __DIR__ . '/stand-ins/CustomActionCollection.php';
require __DIR__ . '/../../integrations/whmcs/drover/drover.php';
require __DIR__ . '/../../integrations/whmcs/drover/hooks.php';

set_error_handler(fn ($_, $message, $file, $line) => throw new Error("$file:$line: $message"), E_WARNING | E_NOTICE);
class_alias(Capsule::class, 'WHMCS\Database\Capsule');
touch('whmcs.sqlite');
$database = new Capsule();
$database->addConnection(['driver' => 'sqlite', 'database' => realpath('whmcs.sqlite')]);
$database->setAsGlobal();
Capsule::statement('CREATE TABLE IF NOT EXISTS tblhosting
    (id, server, userid, packageid, domainstatus, username, dedicatedip, assignedips, diskusage, disklimit, bwusage, bwlimit, lastupdate, nextduedate)');
Capsule::statement('CREATE TABLE IF NOT EXISTS tblmodulequeue
    (id INTEGER PRIMARY KEY, service_type, service_id, module_name, module_action, num_retries INT, completed INT, created_at)');
Capsule::table('tblhosting')->updateOrInsert(['id' => 42, 'server' => 1]);

if ($argc > 2) {
    empty($argv[3]) || Capsule::unprepared($argv[3]);
    $params = json_decode($argv[2], true);
    $_SESSION['cart']['products'] = $params['cart'] ?? [['pid' => 1], ['pid' => 2]];
    $result = ($hooks[$argv[1]] ?? "drover_$argv[1]")($params);
    $stock = Capsule::schema()->hasTable('tblproducts') ? Capsule::table('tblproducts')->value('qty') : null;
    exit(json_encode(['result' => $result, 'service' => Capsule::table('tblhosting')->first(), 'stock' => $stock]));
}

function add_hook(string $name, int $priority, callable $hook): void
{
    $GLOBALS['hooks'][$name] = $hook;
}

/** Of WHMCS's commands, the tests need only those that call a module's function for an account. */
function localAPI(string $command, array $values): array
{
    same(['serviceid' => 42], $values);
    $function = 'drover_' . substr($command, strlen('Module')) . 'Account';
    return ['result' => $function($GLOBALS['params'])];
}

function logModuleCall(string $module, string $function, string $request, string $response): void
{
    error_log("logged: $function $request: $response");
}

function logActivity(string $description, int $client): void
{
    error_log("activity of client $client: $description");
}

function same(mixed $expected, mixed $found): void
{
    $expected === $found || throw new Error('expected ' . json_encode($expected) . ', found ' . json_encode($found));
}

function has(string $part, string $text): void
{
    str_contains($text, $part) || throw new Error("no $part in $text");
}

/** The output of a command that succeeds; null otherwise. */
function shell(string $command): ?string
{
    exec("$command 2>/dev/null </dev/null", $lines, $code);
    return $code === 0 ? implode("\n", $lines) : null;
}

function until(string $what, callable $holds): void
{
    for ($end = time() + 600; !$holds(); sleep(2)) {
        time() < $end || throw new Error("waited in vain: $what");
    }
    echo "$what\n";
}

$service = fn () => Capsule::table('tblhosting')->first();
$state = fn () => json_decode(shell('vpsctl -o json domain show whmcs-42'))->state;
file_put_contents('askpass', "#!/bin/sh\nprintenv PASSWORD\n");
chmod('askpass', 0700);
$ssh = fn (string $password, string $command) => shell(
    'PASSWORD=' . escapeshellarg($password) . ' SSH_ASKPASS=./askpass SSH_ASKPASS_REQUIRE=force ssh -F none'
    . ' -o ConnectTimeout=20 -o ServerAliveInterval=30'
    . ' -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o NumberOfPasswordPrompts=1'
    . " root@{$service()->dedicatedip} " . escapeshellarg($command)
);
$page = function (array $params): string {
    $area = drover_ClientArea($params);
    $template = __DIR__ . '/../../integrations/whmcs/drover/' . $area['tabOverviewModuleOutputTemplate'];
    return (new Smarty())->assign($area['templateVariables'])->fetch($template);
};

shell('vpsctl plan create whmcs-s --memory 512MiB --disk 1GiB --network lan --traffic 100GiB');
shell('vpsctl plan create whmcs-m --memory 630MiB --disk 2GiB --network lan --traffic 200GiB');
$params = [
    'serverid' => 1,
    'serverhostname' => '',
    'serverip' => parse_url(getenv('DROVER_URL'), PHP_URL_HOST),
    'serverport' => parse_url(getenv('DROVER_URL'), PHP_URL_PORT),
    'serversecure' => true,
    'serveraccesshash' => shell('vpsctl token create whmcs-' . time() . ' --role billing') . "\r\n",
    'serviceid' => 42,
    'userid' => 7,
    'clientsdetails' => ['firstname' => 'Zoë', 'lastname' => 'O&#039;Brien'],
    'domain' => 'Shop.Example.org',
    'password' => 'first "$ecret\' ü',
    'configoption1' => ' WHMCS-S ',
    'configoption2' => 'debian13',
];
same(true, drover_TestConnection($params)['success']);
has('unknown token', drover_TestConnection(['serveraccesshash' => 'wrong'] + $params)['error']);
has('plans/none does not exist', drover_CreateAccount(['configoption1' => 'none'] + $params));
has('&lt;b&gt;', drover_CreateAccount(['configoption1' => '<b>'] + $params));

same('success', drover_CreateAccount($params));
same('success', drover_CreateAccount($params));
same('domains/whmcs-42', shell('vpsctl -o name domain list --label tenant=whmcs-7'));
has("Zoë O'Brien", shell('vpsctl tenant show whmcs-7'));
until('root logs in', fn () => $ssh($params['password'], 'echo kept >mark; sync; hostname -s') === 'shop');
until('the password is changed', fn () => drover_ChangePassword(['password' => 'second'] + $params) === 'success');
until('the new password works', fn () => $ssh('second', 'echo in') === 'in');
same(null, $ssh($params['password'], 'true'));

same(4 << 20, strlen($ssh('second', 'head -c 3M /dev/urandom | base64 -w0')));
until('its traffic is counted', fn () => drover_UsageUpdate($params) === 'success' && $service()->bwusage === 4);
same([1024, 102400], [$service()->disklimit, $service()->bwlimit]);

$link = drover_ServiceSingleSignOn($params)['redirectTo'];
has(getenv('DROVER_URL') . '/#link=', $link);
$redeem = 'curl -fsS "$DROVER_URL/v1/consoleLinks:redeem" -d \'{"secret": "' . explode('=', $link)[1] . '"}\'';
has('domains/whmcs-42', shell($redeem));
same(null, shell($redeem));

same('success', drover_ChangePackage(['configoption1' => 'whmcs-m'] + $params));
has('restart to apply the new size', $page($params));

same('success', drover_SuspendAccount(['suspendreason' => '<b>overdue</b>'] + $params));
until('suspended, it stops', fn () => $state() === 'stopped');
same(null, shell('vpsctl domain start whmcs-42'));
has('&lt;b&gt;overdue', $page($params));
same('success', drover_UnsuspendAccount($params));
until('unsuspended, it runs', fn () => $ssh('second', 'cat mark') === 'kept');
has('1 vCPU, 0.6 GiB</td>', $page($params));

$boot = $ssh('second', 'cat /proc/sys/kernel/random/boot_id');
same('success', drover_Reboot($params));
until('rebooted, it runs', fn () => !in_array($ssh('second', 'cat /proc/sys/kernel/random/boot_id'), [null, $boot], true));

same('success', drover_TerminateAccount($params));
until('terminated, it stops', fn () => $state() === 'stopped');
same('success', drover_CreateAccount($params));
until('created again, it has its data', fn () => $ssh('second', 'cat mark') === 'kept');
shell('vpsctl vps terminate whmcs-42 --undo-period 1s --yes');
until('it is deleted', fn () => shell('vpsctl -o name domain list --label tenant=whmcs-7') === '');
same('success', drover_TerminateAccount($params));
