<?php

declare(strict_types=1);

namespace Paymenter\Extensions\Servers\Drover;

use App\Classes\Extension\Server;
use App\Events\CartItem\Creating;
use App\Events\CartItem\Updating;
use App\Exceptions\DisplayException;
use App\Helpers\ExtensionHelper;
use App\Models\CartItem;
use App\Models\Product;
use App\Models\Service;
use App\Models\User;
use Drover\Api;
use Drover\ApiError;
use Drover\Order;
use Drover\Vps;
use Illuminate\Database\Eloquent\Model;
use Illuminate\Support\Facades\Event;
use Illuminate\Support\Str;

/**
 * Drover's server extension for Paymenter. See docs/paymenter.md.
 *
 * User 7 is the tenant `paymenter-7` and service 42 the domain `paymenter-42`, so every job can be repeated.
 * `$settings` are the product's settings, and `$properties` the checkout fields and configurable options.
 */
// Not final: Paymenter's installer looks for a line that starts with `class`.
class Drover extends Server
{
    /** Seconds for one job. Paymenter's queue hands a job to another worker after 90. */
    private const JOB = 80;
    /** Seconds for a button or an action of staff, which run in a web request. Web servers usually end those after 60. */
    private const BUTTON = 25;
    private const BUTTONS = [
        'openServer' => 'Manage this server',
        'openAccount' => 'Manage all servers',
        'start' => 'Start',
        'reboot' => 'Reboot',
        'shutDown' => 'Shut down',
        'powerOff' => 'Power off',
        'hardReset' => 'Hard reset',
    ];

    public function __construct(mixed $config = [])
    {
        parent::__construct($config);
        // These classes are shared with the WHMCS module, so Paymenter's autoloader does not know their namespace.
        foreach (['Api', 'Order', 'Vps'] as $class) {
            require_once __DIR__ . "/lib/$class.php";
        }
    }

    /** Paymenter calls this once for all Drover servers, so the listeners ask the product's own server. */
    public function boot(): void
    {
        Event::listen([Creating::class, Updating::class], function (Creating|Updating $event): void {
            $server = $event->cartItem->product->server;
            if ($server?->extension === 'Drover') {
                ExtensionHelper::call($server, 'validateCartItem', [$event->cartItem]);
            }
        });
        // Paymenter calls no extension when a service gets another user. An exception here cancels that change.
        Service::updating(function (Service $service): void {
            $server = $service->isDirty('user_id') ? $service->product?->server : null;
            if ($server?->extension === 'Drover') {
                ExtensionHelper::call($server, 'transferServer', [$service]);
            }
        });
    }

    /** @return list<array<string, mixed>> */
    public function getConfig(mixed $values = []): array
    {
        return Forms::server();
    }

    /** Paymenter calls this for a new server, whose form ignores a field's `encrypted`. */
    public function enabled(Model $server): void
    {
        $server->settings()->where('key', 'token')->first()?->update(['encrypted' => true]);
    }

    public function testConfig(): bool|string
    {
        try {
            return in_array('OrderDomain', $this->api(Api::PAGE)->get('whoami')['methods'], true)
                ?: 'the token cannot place orders: create one with vpsctl token create paymenter --role billing';
        } catch (ApiError $error) {
            return $error->getMessage();
        }
    }

    /** @return list<array<string, mixed>> */
    public function getProductConfig(mixed $values = []): array
    {
        return (new Forms($this->api(Api::PAGE)))->product();
    }

    /**
     * @param array<string, mixed> $settings
     * @return list<array<string, mixed>>
     */
    public function getCheckoutConfig(Product $product, mixed $values = [], array $settings = []): array
    {
        $priced = $product->configOptions->pluck('env_variable')->all();
        return (new Forms($this->api(Api::PAGE)))->checkout($settings, $priced);
    }

    /** Keeps an item that could not be delivered out of the cart. */
    public function validateCartItem(CartItem $item): void
    {
        if ($item->quantity > 1) {
            throw new DisplayException('Please add each server to the cart separately.');
        }
        $properties = (array) $item->checkout_config;
        foreach ($item->config_options ?? [] as $chosen) {
            $choices = $item->product->configOptions->firstWhere('id', $chosen['option_id'])?->children;
            $choice = $choices?->firstWhere('id', $chosen['value']);
            $properties[$chosen['option_env_variable'] ?? ''] = $choice
                ? $choice->env_variable ?? $choice->name
                : $chosen['value'];
        }
        try {
            $this->order(ExtensionHelper::settingsToArray($item->product->settings), $properties)
                ->validate($this->api(Api::PAGE), $this->tenant($item->cart?->user_id ?? 0), $this->tenant(0));
        } catch (ApiError $error) {
            $obstacle = Order::obstacle($error);
            $obstacle === null ? report($error) : throw new DisplayException($obstacle);
        }
    }

    /**
     * @param array<string, mixed> $settings
     * @param array<string, mixed> $properties
     * @return array<string, mixed> variables for the email template; `password` only if the VPS is new
     */
    public function createServer(Service $service, array $settings, array $properties): array
    {
        return Retries::run('CreateJob', $service, function () use ($service, $settings, $properties): array {
            [$vps, $password] = [$this->vps($service, self::seconds()), Str::random(20)];
            [$order, $tenant] = [$this->order($settings, $properties, $password), $this->tenant($service->user_id)];
            $isNew = $vps->create($order, $tenant, $service->user->name, (string) $service->id);
            // A slow creation continues in the cluster. Failing here would lose the email with the password.
            Api::unless('STILL_RUNNING', $vps->wait(...));
            $login = ['addresses' => $vps->addresses(), 'ssh' => $vps->sshCommand(), 'username' => 'root'];
            return $login + ($isNew ? ['password' => $password] : []);
        });
    }

    public function suspendServer(Service $service): void
    {
        [$api, $path] = [$this->api(self::seconds()), "{$this->domain($service)}:suspend"];
        Retries::run('SuspendJob', $service, fn (): array => $api->change($path, ['reason' => 'by the provider']));
    }

    public function unsuspendServer(Service $service): void
    {
        Retries::run('UnsuspendJob', $service, $this->vps($service, self::seconds())->unsuspend(...));
    }

    /** For seven days, createServer() restores the VPS with its data. */
    public function terminateServer(Service $service): void
    {
        Retries::run('TerminateJob', $service, $this->vps($service, self::seconds())->terminate(...));
    }

    /**
     * @param array<string, mixed> $settings
     * @param array<string, mixed> $properties
     */
    public function upgradeServer(Service $service, array $settings, array $properties): void
    {
        $api = $this->api(self::seconds());
        $vps = new Vps($api, $this->domain($service));
        Retries::run('UpgradeJob', $service, function () use ($api, $vps, $settings, $properties): void {
            $api->wait($vps->changePlan($settings['plan'], self::addOns($properties)));
        });
    }

    public function transferServer(Service $service): void
    {
        try {
            $this->transfer($this->vps($service, self::BUTTON), $service);
        } catch (ApiError $error) {
            report($error);
            $problem = 'The service keeps its user, because its VPS cannot be transferred';
            throw new DisplayException("$problem: {$error->getMessage()}");
        }
    }

    /** @return list<array<string, string>> */
    public function getActions(Service $service): array
    {
        try {
            $facts = $this->vps($service, Api::PAGE)->facts();
        } catch (ApiError $error) {
            report($error);
            $facts = ['State' => 'temporarily unavailable'];
        }
        $actions = [];
        foreach ($facts as $label => $text) {
            $actions[] = ['type' => 'text', 'label' => $label, 'text' => $text];
        }
        foreach (self::BUTTONS as $function => $label) {
            $actions[] = ['type' => 'button', 'label' => $label, 'function' => $function];
        }
        return $actions;
    }

    public function openServer(Service $service): string
    {
        return $this->button($service, fn (Vps $vps): string => $this->transfer($vps, $service)->link());
    }

    public function openAccount(Service $service): string
    {
        $tenant = $this->tenant($service->user_id);
        $anyTransferred = fn (array $services): bool => Service::whereIn('id', $services)
            ->where('user_id', '<>', $service->user_id)->exists();
        $open = fn (Vps $vps): string => $this->transfer($vps, $service)->accountLink($tenant, $anyTransferred);
        return $this->button($service, $open);
    }

    public function start(Service $service): string
    {
        return $this->power($service, 'start');
    }

    public function reboot(Service $service): string
    {
        return $this->power($service, 'restart');
    }

    public function shutDown(Service $service): string
    {
        return $this->power($service, 'stop');
    }

    public function powerOff(Service $service): string
    {
        return $this->power($service, 'stop', force: true);
    }

    public function hardReset(Service $service): string
    {
        return $this->power($service, 'restart', force: true);
    }

    /** Makes sure that the VPS belongs to the service's user. The relation `user` may still hold the previous one. */
    private function transfer(Vps $vps, Service $service): Vps
    {
        $vps->transferTo($this->tenant($service->user_id), fn (): string => User::find($service->user_id)?->name ?? '');
        return $vps;
    }

    /** Returns to the service's page, which then shows the new state, or the operation's progress. */
    private function power(Service $service, string $verb, bool $force = false): string
    {
        return $this->button($service, function (Vps $vps) use ($service, $verb, $force): string {
            Api::unless('STILL_RUNNING', fn () => $vps->power($verb, $force));
            return route('services.show', $service);
        });
    }

    /** @param callable(Vps): string $action returns the URL to which Paymenter redirects */
    private function button(Service $service, callable $action): string
    {
        try {
            return $action($this->vps($service, self::BUTTON));
        } catch (ApiError $error) {
            report($error);
            throw new DisplayException(Vps::TRY_AGAIN);
        }
    }

    /**
     * @param array<string, mixed> $settings
     * @param array<string, mixed> $properties
     */
    private function order(array $settings, array $properties, string $password = ''): Order
    {
        return new Order(
            plan: self::text($settings, 'plan'),
            image: self::text($properties, 'image') ?: self::text($settings, 'image'),
            location: self::text($properties, 'location') ?: self::text($settings, 'location'),
            addOns: self::addOns($properties),
            hostName: self::text($properties, 'hostname'),
            sshKeys: self::text($properties, 'ssh_key'),
            password: $password,
        );
    }

    /**
     * @param array<string, mixed> $properties
     * @return array<string, int>
     */
    private static function addOns(array $properties): array
    {
        return Order::addOns(
            self::text($properties, 'extra_memory'),
            self::text($properties, 'extra_disk'),
            self::text($properties, 'extra_ipv4_addresses'),
        );
    }

    /** @param array<string, mixed> $values */
    private static function text(array $values, string $key): string
    {
        return is_scalar($values[$key] ?? null) ? trim((string) $values[$key]) : '';
    }

    private static function seconds(): int
    {
        return Retries::isJob() ? self::JOB : self::BUTTON;
    }

    private function vps(Service $service, int $seconds): Vps
    {
        return new Vps($this->api($seconds), $this->domain($service));
    }

    private function api(int $seconds): Api
    {
        $setting = fn (string $key): string => trim((string) $this->config($key));
        $url = rtrim($setting('url'), '/');
        return new Api($url, $setting('token'), $seconds, $setting('ca'), (bool) $setting('allow_plaintext'));
    }

    private function domain(Service $service): string
    {
        return "domains/{$this->prefix()}-$service->id";
    }

    private function tenant(int|string $user): string
    {
        return "tenants/{$this->prefix()}-$user";
    }

    private function prefix(): string
    {
        return rawurlencode(strtolower(trim((string) $this->config('prefix')))) ?: 'paymenter';
    }
}
