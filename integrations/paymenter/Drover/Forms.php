<?php

declare(strict_types=1);

namespace Paymenter\Extensions\Servers\Drover;

use Drover\Api;
use Drover\ApiError;
use Drover\Order;
use Illuminate\Support\Facades\Cache;

/** The fields of the server, product and checkout forms, with their choices from the cluster. */
final class Forms
{
    /** Paymenter builds the checkout form again after every keystroke. */
    private const CACHE_SECONDS = 30;

    public function __construct(private readonly Api $api)
    {
    }

    /** @return list<array<string, mixed>> */
    public static function server(): array
    {
        return [
            self::field('url', 'text', 'URL', [
                'description' => 'The web port as customers reach it, such as https://vps.example.com:7443',
                'required' => true,
                'validation' => 'url:http,https',
            ]),
            self::field('token', 'password', 'Token', [
                'description' => 'From vpsctl token create paymenter --role billing',
                'required' => true,
                'encrypted' => true,
            ]),
            self::field('ca', 'textarea', 'CA certificate', [
                'description' => "The content of ca.crt, if the web port has a certificate from the cluster's CA",
            ]),
            self::field('allow_plaintext', 'checkbox', 'Allow plaintext', [
                'description' => 'Send the token unencrypted to an http:// URL of another machine',
            ]),
            self::field('prefix', 'text', 'Name prefix', [
                'description' => 'Different for each shop that uses the cluster. Do not change it after the first sale',
                'default' => 'paymenter',
                'validation' => ['nullable', 'regex:/^[a-z][a-z0-9-]{0,30}$/'],
            ]),
        ];
    }

    /** @return list<array<string, mixed>> */
    public function product(): array
    {
        return [
            self::field('plan', 'select', 'Plan', [
                'required' => true,
                'options' => Order::displayNames($this->api->all('plans', 'plans')),
            ]),
            self::field('image', 'select', 'Default image', ['required' => true, 'options' => $this->images()]),
            self::field('location', 'select', 'Location', [
                'description' => 'If empty, customers choose among the locations that have stock',
                'options' => Order::locations($this->api),
            ]),
        ];
    }

    /**
     * Never fails, because Paymenter would then put the product into the cart without any form.
     *
     * @param array<string, mixed> $settings the product's settings
     * @param list<?string> $priced the variables of the product's configurable options, which replace these fields
     * @return list<array<string, mixed>>
     */
    public function checkout(array $settings, array $priced): array
    {
        $plan = Order::name('plans', (string) ($settings['plan'] ?? ''));
        [$images, $locations] = Cache::remember("drover {$this->api->url} $plan", self::CACHE_SECONDS, fn (): array => [
            self::orNone($this->images(...)),
            self::orNone(fn (): array => $this->locationsInStock($plan)),
        ]);
        $image = (string) ($settings['image'] ?? '');
        $fields = [
            self::field('image', 'select', 'Operating system', [
                'required' => true,
                'options' => $images + [$image => $image],
                'default' => $image,
            ]),
            $locations && empty($settings['location'])
                ? self::field('location', 'select', 'Location', ['required' => true, 'options' => $locations])
                : null,
            // Paymenter cannot store null, so optional fields default to an empty string.
            self::field('hostname', 'text', 'Hostname', [
                'placeholder' => 'server.example.com',
                'default' => '',
                'validation' => 'nullable|max:253',
            ]),
            self::field('ssh_key', 'text', 'SSH public key', [
                'description' => 'Without a key, root logs in with a password.',
                'placeholder' => 'ssh-ed25519 AAAA...',
                'default' => '',
                'validation' => 'nullable|max:8192',
            ]),
        ];
        $isShown = fn (?array $field): bool => $field && !in_array($field['name'], $priced, true);
        return array_values(array_filter($fields, $isShown));
    }

    /** @return array<string, string> the provider's public disk images, under their stable names if they have one */
    private function images(): array
    {
        $images = [];
        foreach ($this->api->all('images', 'images') as $image) {
            $isPrivate = isset($image['owner']) || ($image['visibility'] ?? '') === 'IMAGE_VISIBILITY_PRIVATE';
            if (!$isPrivate && ($image['kind'] ?? '') !== 'IMAGE_KIND_ISO') {
                $id = basename($image['stableName'] ?? $image['name']);
                $images[$id] = $image['details']['title'] ?? $id;
            }
        }
        return $images;
    }

    /** @return array<string, string> in the plan's order, so that its default location comes first */
    private function locationsInStock(string $plan): array
    {
        if (!$locations = Order::locations($this->api)) {
            return [];
        }
        $stock = $this->api->get('stock', ['plan' => $plan])['stock'] ?? [];
        $available = array_column($stock, 'available', 'location');
        $choices = [];
        foreach ($this->api->get($plan)['locations'] ?? array_column($stock, 'location') as $name) {
            if (!empty($available[$name])) {
                $choices[basename($name)] = $locations[basename($name)] ?? basename($name);
            }
        }
        return $choices;
    }

    /**
     * @param callable(): array<string, string> $list
     * @return array<string, string>
     */
    private static function orNone(callable $list): array
    {
        try {
            return $list();
        } catch (ApiError $error) {
            report($error);
            return [];
        }
    }

    /**
     * @param array<string, mixed> $more
     * @return array<string, mixed>
     */
    private static function field(string $name, string $type, string $label, array $more): array
    {
        return ['name' => $name, 'type' => $type, 'label' => $label] + $more;
    }
}
