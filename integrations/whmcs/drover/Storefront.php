<?php

declare(strict_types=1);

namespace Drover;

use WHMCS\Database\Capsule;

/**
 * WHMCS's hooks: validation before payment, and stock.
 *
 * Hooks get no module parameters, so this class builds them from WHMCS's tables.
 */
final class Storefront
{
    /** Configurable options of the types Yes/No and Quantity submit a number instead of the id of a choice. */
    private const NUMERIC_OPTION_TYPES = [3, 4];
    /** Seconds after which a cron run starts no further product. */
    private const STOCK_SECONDS = 60;

    /**
     * Validates the form on which a product is configured.
     *
     * @param array<string, mixed> $form
     * @return list<string> errors for the customer, as HTML
     */
    public static function validateProduct(array $form): array
    {
        $item = [
            'pid' => $_SESSION['cart']['products'][(int) ($form['i'] ?? -1)]['pid'] ?? 0,
            'server' => ['hostname' => $form['hostname'] ?? ''],
            'configoptions' => $form['configoption'] ?? [],
            'customfields' => $form['customfield'] ?? [],
        ];
        return self::validateItem($item, 0);
    }

    /**
     * Validates the cart again, because capacity may have been sold since, and the client's quota now applies.
     *
     * @param array<string, mixed> $checkout
     * @return list<string> errors for the customer, as HTML
     */
    public static function validateCheckout(array $checkout): array
    {
        [$errors, $deadline] = [[], time() + Api::CHECKOUT];
        foreach ($_SESSION['cart']['products'] ?? [] as $item) {
            foreach (time() < $deadline ? self::validateItem($item, (int) ($checkout['clientId'] ?? 0)) : [] as $why) {
                $errors[] = htmlspecialchars(self::product($item['pid'])->name, double_encode: false) . ": $why";
            }
        }
        return array_values(array_unique($errors));
    }

    /**
     * Validates a change of product. WHMCS does not pass the new configurable options.
     *
     * @param array{id: int, pid: int} $upgrade
     * @return list<string> errors for the customer, as HTML
     */
    public static function validateUpgrade(array $upgrade): array
    {
        $product = self::product($upgrade['pid']);
        $id = Capsule::table('tblhosting')->where('id', (int) $upgrade['id'])->value('server');
        $server = Capsule::table('tblservers')->where(['id' => (int) $id, 'type' => 'drover'])->first();
        if (!$product || !$server) {
            return [];
        }
        $params = ['serviceid' => $upgrade['id']] + self::serverParams($server);
        return self::obstacles($params, function (Api $api, string $domain) use ($product): void {
            (new Vps($api, $domain))->validatePlan($product->configoption1);
        });
    }

    public static function afterCronJob(): void
    {
        Transfers::run();
        self::updateStock();
        require_once __DIR__ . '/ModuleQueue.php';
        ModuleQueue::retry();
    }

    /** Sets the quantity of each product that has the setting Stock. After an error, the quantity stays as it is. */
    private static function updateStock(): void
    {
        $deadline = time() + self::STOCK_SECONDS;
        $products = Capsule::table('tblproducts')->where(['servertype' => 'drover', 'configoption4' => 'on']);
        foreach ($products->get() as $product) {
            $server = time() < $deadline ? self::server($product) : null;
            $server && _drover_run('updateStock', self::serverParams($server), function (Api $api) use ($product) {
                $unpaid = Capsule::table('tblhosting')->where('packageid', $product->id);
                $quantity = self::available($api, $product) - $unpaid->where('domainstatus', 'Pending')->count();
                Capsule::table('tblproducts')->where('id', $product->id)
                    ->update(['stockcontrol' => 1, 'qty' => max(0, $quantity)]);
            }, Api::PAGE);
        }
    }

    /** The stock of the product's best location. Locations may share addresses, so their counts are not added. */
    private static function available(Api $api, object $product): int
    {
        $plan = Order::name('plans', $product->configoption1);
        $offered = self::locationChoices($product)
            ?: array_filter([trim($product->configoption3 ?? '')])
            ?: array_slice($api->get($plan)['locations'] ?? [], 0, 1);
        $offered = array_map(fn (string $typed): string => Order::name('locations', $typed), $offered);
        $available = 0;
        foreach ($api->get('stock', ['plan' => $plan])['stock'] ?? [] as $stock) {
            if (!$offered || !isset($stock['location']) || in_array($stock['location'], $offered, true)) {
                $available = max($available, $stock['available'] ?? 0);
            }
        }
        return $available;
    }

    /** @return list<string> the visible choices of the product's configurable option Location */
    private static function locationChoices(object $product): array
    {
        $groups = Capsule::table('tblproductconfiglinks')->where('pid', $product->id)->pluck('gid');
        $options = Capsule::table('tblproductconfigoptions')->whereIn('gid', $groups)->get()
            ->filter(fn (object $option): bool => strtolower(self::name($option->optionname)) === 'location');
        return Capsule::table('tblproductconfigoptionssub')->whereIn('configid', $options->pluck('id'))
            ->where('hidden', 0)->pluck('optionname')->map(fn (string $stored): string => self::name($stored))->all();
    }

    /**
     * @param array<string, mixed> $item a product in the session's cart
     * @param int $client 0 for a visitor
     * @return list<string>
     */
    private static function validateItem(array $item, int $client): array
    {
        $product = self::product($item['pid'] ?? 0);
        if (!$product || !$server = self::server($product)) {
            return [];
        }
        $text = fn (mixed $value): string => is_string($value) ? $value : '';
        $fields = [];
        $defined = Capsule::table('tblcustomfields')->where(['type' => 'product', 'relid' => $product->id]);
        foreach ($defined->get() as $field) {
            $fields[self::name($field->fieldname)] = $text($item['customfields'][$field->id] ?? '');
        }
        $params = self::serverParams($server) + [
            'userid' => $client,
            'domain' => $text($item['server']['hostname'] ?? ''),
            'configoption1' => $product->configoption1,
            'configoption2' => $product->configoption2,
            'configoption3' => $product->configoption3,
            'customfields' => $fields,
            'configoptions' => self::options((array) ($item['configoptions'] ?? [])),
        ];
        return self::obstacles($params, function (Api $api) use ($params): void {
            _drover_order($params)->validate($api, _drover_tenant($params), _drover_tenant(['userid' => 0] + $params));
        });
    }

    /**
     * Runs a validation. Every error is logged, but only those that must block the sale are returned.
     *
     * @param array<string, mixed> $params
     * @return list<string>
     */
    private static function obstacles(array $params, callable $validate): array
    {
        $obstacle = null;
        _drover_run('validate', $params, function (Api $api, string $domain) use ($validate, &$obstacle): void {
            try {
                $validate($api, $domain);
            } catch (ApiError $error) {
                $obstacle = Order::obstacle($error);
                throw $error;
            }
        }, Api::PAGE);
        return $obstacle === null ? [] : [htmlspecialchars($obstacle)];
    }

    /**
     * @param array<int, mixed> $submitted a quantity or the id of a choice, by the id of its configurable option
     * @return array<string, string> values by name, as in the module parameters
     */
    private static function options(array $submitted): array
    {
        $options = [];
        foreach (Capsule::table('tblproductconfigoptions')->whereIn('id', array_keys($submitted))->get() as $option) {
            $number = (int) $submitted[$option->id];
            $options[self::name($option->optionname)] = in_array((int) $option->optiontype, self::NUMERIC_OPTION_TYPES)
                ? (string) $number
                : self::name(Capsule::table('tblproductconfigoptionssub')->where('id', $number)->value('optionname'));
        }
        return $options;
    }

    /** WHMCS stores names as "name|label for customers". */
    private static function name(?string $stored): string
    {
        return trim(explode('|', $stored ?? '')[0]);
    }

    /** Null for a product of another module. */
    private static function product(mixed $id): ?object
    {
        return Capsule::table('tblproducts')->where(['id' => (int) $id, 'servertype' => 'drover'])->first();
    }

    private static function server(object $product): ?object
    {
        $servers = Capsule::table('tblservers')->where(['type' => 'drover', 'disabled' => 0]);
        if ($product->servergroup) {
            $members = Capsule::table('tblservergroupsrel')->where('groupid', $product->servergroup);
            $servers->whereIn('id', $members->pluck('serverid'));
        }
        return $servers->orderBy('active', 'desc')->first();
    }

    /** @return array<string, mixed> */
    public static function serverParams(object $server): array
    {
        return [
            'serverhostname' => $server->hostname,
            'serverip' => $server->ipaddress,
            'serverport' => $server->port,
            'serversecure' => $server->secure,
            'serverusername' => $server->username,
            'serverpassword' => $server->accesshash
                ?: localAPI('DecryptPassword', ['password2' => $server->password])['password'] ?? '',
        ];
    }
}
