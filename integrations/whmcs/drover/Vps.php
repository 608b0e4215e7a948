<?php

declare(strict_types=1);

namespace Drover;

/** The lifecycle of one VPS. Every method is idempotent. The Paymenter extension uses this file too. */
final class Vps
{
    /** For customers, in place of errors that may name nodes. */
    public const TRY_AGAIN = 'This is not possible at the moment. Try again in a minute, or contact support.';

    private ?string $operation = null;

    /** @param string $name `domains/{id}` */
    public function __construct(private readonly Api $api, private readonly string $name)
    {
    }

    /**
     * Orders the VPS, or returns an existing one to service.
     *
     * @return bool whether the VPS is new
     */
    public function create(Order $order, string $tenant, string $customer, string $externalId): bool
    {
        Order::createTenant($this->api, $tenant, $customer);
        // The order is paid: an unusable host name falls back to the domain's id.
        $ordered = Api::unless('EXTERNAL_ID_TAKEN', fn (): array => $this->api->changeOr(
            'domains:order',
            ['name' => $this->name, 'externalId' => $externalId] + $order->request($this->api, $tenant),
            ['cloud_init.host_name'],
            ['cloudInit' => ['hostName' => '']],
        ));
        if ($ordered === null) {
            $this->transferTo($tenant, fn (): string => $customer);
            $this->api->change("$this->name:undoTermination");
            $this->unsuspend();
        }
        $this->operation = $ordered['name'] ?? $this->api->get($this->name)['operation'] ?? null;
        return $ordered !== null;
    }

    /** Waits for the operation that create() began or found. */
    public function wait(): void
    {
        if ($this->operation !== null) {
            $this->api->wait($this->operation);
        }
    }

    /** Whether a domain with this label `tenant` belongs to another customer of the shop than `tenants/PREFIX-N`. */
    public static function needsTransfer(string $label, string $tenant): bool
    {
        $shop = fn (string $id): ?string => preg_match('/^(.+)-\d+$/D', $id, $parts) ? $parts[1] : null;
        return $label !== basename($tenant) && $shop($label) === $shop(basename($tenant));
    }

    /**
     * Gives the VPS to the service's owner, if it still belongs to another customer of the shop. That customer's
     * tokens and sign-on links then no longer reach it.
     *
     * @param callable(): string $customer returns the owner's name
     */
    public function transferTo(string $tenant, callable $customer): void
    {
        $domain = Api::unless('NOT_FOUND', fn (): array => $this->api->get($this->name));
        if (!self::needsTransfer($domain['spec']['labels']['tenant'] ?? '', $tenant)) {
            return;
        }
        Order::createTenant($this->api, $tenant, $customer());
        $this->releaseResources($domain);
        $labels = ['tenant' => basename($tenant)] + $this->api->get($this->name)['spec']['labels'];
        $body = ['domain' => ['spec' => ['labels' => $labels]], 'updateMask' => 'spec.labels'];
        $this->api->change($this->name, $body, 'PATCH');
    }

    /** Lifts the suspension for billing, and leaves those for traffic and abuse. */
    public function unsuspend(): void
    {
        $path = "$this->name:unsuspend";
        $lift = fn (): array => $this->api->change($path, ['cause' => 'SUSPENSION_CAUSE_BILLING']);
        // Controllers before 0.4.0 reject the field, and keep only one suspension.
        if (Api::unless('INVALID_FIELD', $lift) === null) {
            $this->api->change($path);
        }
    }

    public function terminate(): void
    {
        Api::unless('NOT_FOUND', fn (): array => $this->api->change("$this->name:terminate"));
    }

    /**
     * Changes the plan and the add-ons. A disk that would shrink keeps its size.
     *
     * @param array<string, int> $addOns from Order::addOns()
     * @return string the name of the operation
     */
    public function changePlan(string $plan, array $addOns): string
    {
        // Older controllers reject the field, but their domains have no add-ons to remove.
        $hasAddOns = $addOns || !empty($this->api->get($this->name)['contract']['addOns']);
        return $this->requestPlan($plan, $hasAddOns ? ['addOns' => (object) $addOns] : [])['operation'];
    }

    /** Throws the error with which a change to this plan would fail now. */
    public function validatePlan(string $plan): void
    {
        $this->requestPlan($plan, ['validateOnly' => true]);
    }

    /**
     * @param 'start'|'stop'|'restart' $verb
     * @param bool $force whether to power off without a guest shutdown
     */
    public function power(string $verb, bool $force = false): void
    {
        $goal = ['start' => 'DOMAIN_STATE_RUNNING', 'stop' => 'DOMAIN_STATE_STOPPED'][$verb] ?? null;
        if ($goal !== null && $this->api->get($this->name)['state'] === $goal) {
            return;
        }
        try {
            $this->api->wait($this->api->change("$this->name:$verb", $force ? ['force' => true] : [])['name']);
        } catch (ApiError $error) {
            if ($verb !== 'restart' || !$error->isUnknownCall()) {
                throw $error;
            }
            // A closed browser tab must not leave the restart half done.
            ignore_user_abort(true);
            $this->power('stop', $force);
            $this->power('start');
        }
    }

    /** @return list<string> */
    public function addresses(): array
    {
        return self::publicAddresses($this->api->get($this->name));
    }

    /** The command with which root logs in; empty without an address. */
    public function sshCommand(): string
    {
        return self::sshCommandOf($this->api->get($this->name));
    }

    /** A single-use URL that opens this VPS in the web UI. */
    public function link(): string
    {
        return $this->api->url . $this->api->change("$this->name:createConsoleLink")['path'];
    }

    /**
     * A single-use URL that opens the customer's account in the web UI.
     *
     * While a service of the account waits for its transfer to another customer, the link opens this VPS alone.
     *
     * @param callable(list<int>): bool $anyTransferred whether one of these services belongs to another customer
     */
    public function accountLink(string $tenant, callable $anyTransferred): string
    {
        $services = [];
        foreach ($this->api->all('domains', 'domains', ['labels' => 'tenant=' . basename($tenant)]) as $domain) {
            $services[$domain['name']] = (int) ($domain['externalId'] ?? 0);
        }
        if (!isset($services[$this->name]) || $anyTransferred(array_values($services))) {
            return $this->link();
        }
        try {
            return $this->api->url . $this->api->change("$tenant:createLink")['path'];
        } catch (ApiError $error) {
            return $error->isUnknownCall() ? $this->link() : throw $error;
        }
    }

    /**
     * A summary for the customer.
     *
     * @param string $chosenImage the image that the shop's options name, if any
     * @return array<string, string> plain text by label
     */
    public function facts(string $chosenImage = ''): array
    {
        $domain = $this->api->get($this->name);
        $month = $this->api->get("$this->name/usage", ['hours' => 1])['month'];
        $gib = fn (string|int $bytes): string => round($bytes / 2 ** 30, 1) . ' GiB';
        $limit = isset($month['trafficLimitBytes']) ? ' of ' . $gib($month['trafficLimitBytes']) : '';
        $waits = isset($domain['nextVcpus']) || isset($domain['nextMemoryBytes']);
        $image = basename($domain['spec']['disks'][0]['image'] ?? '');
        $chosen = basename(strtolower(trim($chosenImage))) ?: $image;
        $isInstalled = in_array($chosen, [$image, preg_replace('/-\d{8}-\d+$/', '', $image)], true);
        $location = basename($domain['spec']['location'] ?? '');
        $period = isset($domain['contract']['trafficResetDay']) ? 'period' : 'month';
        $suspensions = [$domain['contract']['suspension'] ?? [], ...$domain['contract']['otherSuspensions'] ?? []];
        return array_filter([
            'State' => strtolower(substr($domain['state'], strlen('DOMAIN_STATE_'))),
            'Suspended' => implode('; ', array_column($suspensions, 'reason')),
            'Network disconnected' => $domain['contract']['isolation']['reason'] ?? null,
            'Location' => $location === '' ? null : Order::locations($this->api)[$location] ?? $location,
            'Addresses' => implode(', ', self::publicAddresses($domain)),
            ...self::natFacts($domain),
            'Size' => "{$domain['spec']['vcpus']} vCPU, {$gib($domain['spec']['memoryBytes'])}"
                . ($waits ? ' (restart to apply the new size)' : ''),
            'Image' => $image . ($isInstalled ? '' : " (to get $chosen, reinstall in the web UI)"),
            'Disk' => $gib($month['diskBytes']),
            "Traffic this $period" => $gib($month['trafficBytes'] ?? 0) . $limit,
        ]);
    }

    /**
     * Ends what would prevent a transfer. Volumes and private networks stay with the previous customer.
     *
     * @param array<string, mixed> $domain
     */
    private function releaseResources(array $domain): void
    {
        if (isset($domain['operation'])) {
            try {
                $this->api->wait($domain['operation']);
            } catch (ApiError $error) {
                // An operation that has failed is no obstacle.
                $error->getCode() === 409 || throw $error;
            }
        }
        foreach ($domain['spec']['interfaces'] ?? [] as $interface) {
            $mode = isset($interface['network']) ? $this->api->get($interface['network'])['mode'] ?? '' : '';
            if ($mode === 'NETWORK_MODE_PRIVATE') {
                $removal = $this->api->change("$this->name:removeInterface", ['mac' => $interface['mac']]);
                $this->api->wait($removal['name']);
            }
        }
        if (isset($domain['rescueImage']) && $domain['state'] === 'DOMAIN_STATE_RUNNING') {
            $this->api->wait($this->api->change("$this->name:endRescue", ['allowRestart' => true])['name']);
        }
        foreach ($this->api->all('volumes', 'volumes', ['domain' => $this->name]) as $volume) {
            $detached = isset($volume['tenant']) ? $this->api->change("{$volume['name']}:detach") : [];
            isset($detached['operation']) && $this->api->wait($detached['operation']);
        }
    }

    /**
     * Behind NAT, the shared address with the port for SSH takes the place of the private address.
     *
     * @param array<string, mixed> $domain
     * @return list<string>
     */
    private static function publicAddresses(array $domain): array
    {
        $nat = $domain['nat'] ?? null;
        $shared = $nat ? [$nat['privateAddress'] => "{$nat['address']}:{$nat['firstPort']}"] : [];
        return array_map(fn (string $address): string => $shared[$address] ?? $address, $domain['addresses']);
    }

    /** @param array<string, mixed> $domain */
    private static function sshCommandOf(array $domain): string
    {
        $nat = $domain['nat'] ?? null;
        $direct = $domain['addresses'] ? "ssh root@{$domain['addresses'][0]}" : '';
        return $nat ? "ssh -p {$nat['firstPort']} root@{$nat['address']}" : $direct;
    }

    /**
     * @param array<string, mixed> $domain
     * @return array<string, string>
     */
    private static function natFacts(array $domain): array
    {
        if (!isset($domain['nat'])) {
            return [];
        }
        ['address' => $address, 'firstPort' => $first, 'lastPort' => $last] = $domain['nat'];
        $isWindows = ($domain['spec']['guestSystem'] ?? '') === 'GUEST_SYSTEM_WINDOWS';
        $login = $isWindows ? ['Remote Desktop' => "$address:$first"] : ['SSH' => self::sshCommandOf($domain)];
        return $login + ['IPv4 ports' => "$first to $last (forward them in the web UI)"];
    }

    /**
     * @param array<string, mixed> $more
     * @return array<string, mixed>
     */
    private function requestPlan(string $plan, array $more): array
    {
        $body = ['plan' => Order::name('plans', $plan)] + $more;
        $fields = ['plan', 'add_ons.disk_bytes'];
        return $this->api->changeOr("$this->name:changePlan", $body, $fields, ['keepDisk' => true]);
    }
}
