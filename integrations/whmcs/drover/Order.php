<?php

declare(strict_types=1);

namespace Drover;

/** A customer's choices for a new VPS. The Paymenter extension uses this file too. */
final class Order
{
    public const SOLD_OUT = 'This product is sold out at the moment.';
    public const OVER_QUOTA = 'This exceeds the limits of your account. Please contact support.';
    public const BAD_OPTIONS = 'This product cannot be ordered with these options.';

    /**
     * @param array<string, int> $addOns from addOns()
     * @param string $sshKeys public keys, one per line
     */
    public function __construct(
        private readonly string $plan,
        private readonly string $image,
        private readonly string $location,
        private readonly array $addOns,
        private readonly string $hostName,
        private readonly string $sshKeys,
        private readonly string $password = '',
    ) {
    }

    /** The resource name for an id as staff type it. */
    public static function name(string $collection, string $typed): string
    {
        return "$collection/" . basename(strtolower(trim($typed)));
    }

    /**
     * Converts the values of a shop's options to the API's AddOns, without the fields that are zero.
     *
     * @return array<string, int>
     */
    public static function addOns(string $memory, string $disk, string $addresses): array
    {
        return array_filter([
            'memoryBytes' => self::bytes('extra memory', $memory),
            'diskBytes' => self::bytes('extra disk', $disk),
            'ipv4Addresses' => self::count('extra IPv4 addresses', $addresses),
        ]);
    }

    /** @return array<string, string> display names by id; empty for a controller that is older than locations */
    public static function locations(Api $api): array
    {
        try {
            return self::displayNames($api->get('locations')['locations'] ?? []);
        } catch (ApiError $error) {
            return $error->isUnknownCall() ? [] : throw $error;
        }
    }

    /**
     * @param iterable<array<string, mixed>> $resources
     * @return array<string, string> display names by id
     */
    public static function displayNames(iterable $resources): array
    {
        $names = [];
        foreach ($resources as $resource) {
            $names[basename($resource['name'])] = $resource['displayName'] ?? basename($resource['name']);
        }
        return $names;
    }

    /** Creates the tenant unless it exists. */
    public static function createTenant(Api $api, string $tenant, string $displayName): void
    {
        $displayName = substr(preg_replace('/\p{Cc}/u', ' ', $displayName) ?? '', 0, 240);
        $body = ['tenant' => ['name' => $tenant, 'displayName' => $displayName]];
        Api::unless('ALREADY_EXISTS', fn (): array => $api->change('tenants', $body));
    }

    /**
     * The reason for the customer, as plain text, if this error means that a sale must not proceed.
     * Other errors, such as an unreachable cluster, block no sale.
     */
    public static function obstacle(ApiError $error): ?string
    {
        $problem = substr($error->getMessage(), strlen($error->field));
        return match (true) {
            $error->field === 'cloud_init.host_name' => "Hostname$problem",
            str_starts_with($error->field, 'cloud_init.ssh_authorized_keys') => "SSH keys$problem",
            in_array($error->reason, ['NO_ROOM', 'NO_ADDRESS'], true) => self::SOLD_OUT,
            $error->reason === 'QUOTA_EXCEEDED' => self::OVER_QUOTA,
            in_array(explode('.', $error->field)[0], ['plan', 'location', 'add_ons'], true) => self::BAD_OPTIONS,
            default => null,
        };
    }

    /**
     * Throws the error with which this order would fail now.
     *
     * @param string $visitors the tenant to use if the customer has none yet
     */
    public function validate(Api $api, string $tenant, string $visitors): void
    {
        $exists = fn (string $name): bool => Api::unless('NOT_FOUND', fn (): array => $api->get($name)) !== null;
        if ($tenant === $visitors || !$exists($tenant)) {
            $tenant = $visitors;
            $exists($tenant) || self::createTenant($api, $tenant, 'Cart validation');
        }
        $api->change('domains:order', ['validateOnly' => true] + $this->request($api, $tenant));
    }

    /**
     * The body of OrderDomain. Unused fields are omitted, because older controllers reject them.
     *
     * @return array<string, mixed>
     */
    public function request(Api $api, string $tenant): array
    {
        // A shop may have had an option for the location before its cluster had any.
        $hasLocation = trim($this->location) !== '' && self::locations($api);
        return array_filter([
            'tenant' => $tenant,
            'plan' => self::name('plans', $this->plan),
            'image' => self::name('images', $this->image),
            'location' => $hasLocation ? self::name('locations', $this->location) : null,
            'addOns' => $this->addOns,
            'cloudInit' => $this->cloudInit(),
        ]);
    }

    /**
     * Root's password goes to the guest as a hash. With SSH keys, it is for the console alone.
     *
     * @return array<string, mixed>
     */
    private function cloudInit(): array
    {
        $keys = array_values(array_filter(array_map('trim', preg_split('/[\r\n]+/', $this->sshKeys))));
        // Root is the only account: without `users`, FreeBSD creates the user freebsd with the password freebsd.
        $config = ['disable_root' => false, 'users' => [['name' => 'root']]];
        if ($this->password !== '') {
            $hash = crypt($this->password, '$6$rounds=100000$' . bin2hex(random_bytes(8)));
            // cloud-init before 22.3 ignores `chpasswd.users`, and FreeBSD ignores `hashed_passwd`.
            $config['users'][0] += ['lock_passwd' => false, 'hashed_passwd' => $hash];
            $config['chpasswd'] = ['expire' => false, 'users' => [['name' => 'root', 'password' => $hash]]];
        }
        if (!$keys) {
            $config['ssh_pwauth'] = true;
            $config['write_files'] = [
                ['path' => '/etc/ssh/sshd_config.d/40-root.conf', 'content' => "PermitRootLogin yes\n"],
            ];
        }
        return [
            'hostName' => $this->hostName,
            'sshAuthorizedKeys' => $keys,
            'userData' => "#cloud-config\n" . json_encode($config, JSON_UNESCAPED_SLASHES),
        ];
    }

    /** A number without a unit is in GiB. MB, GB and TB are binary units too, as in price lists. */
    private static function bytes(string $option, string $value): int
    {
        // At most two decimals, so that `1,024 MB` is rejected rather than misread.
        $size = '/^\+?(\d{1,7}(?:[.,]\d{1,2})?)[\s\x{a0}]*(?:([MGT])(?:i?B)?)?$/iu';
        if (self::isNone($value)) {
            return 0;
        }
        if (!preg_match($size, trim($value), $parts)) {
            throw self::invalid($option, $value, 'a number of GiB, or a size such as 512 MiB');
        }
        $unit = ['M' => 1, 'G' => 1 << 10, 'T' => 1 << 20][strtoupper($parts[2] ?? 'G')];
        $mebibytes = ceil((float) strtr($parts[1], ',', '.') * $unit);
        return $mebibytes < 2 ** 40 ? (int) $mebibytes << 20 : throw self::invalid($option, $value, 'a smaller size');
    }

    private static function count(string $option, string $value): int
    {
        if (self::isNone($value)) {
            return 0;
        }
        return preg_match('/^\+?\d{1,4}$/', trim($value))
            ? (int) trim($value)
            : throw self::invalid($option, $value, 'a whole number');
    }

    private static function isNone(string $value): bool
    {
        return in_array(strtolower(trim($value)), ['', 'none'], true);
    }

    private static function invalid(string $option, string $value, string $accepted): ApiError
    {
        return new ApiError("$option: \"$value\" is invalid: expected $accepted", 400, 'INVALID_FIELD', 'add_ons');
    }
}
