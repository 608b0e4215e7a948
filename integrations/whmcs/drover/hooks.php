<?php

/** Validates orders, transfers VPSes, and does the cron run's work. WHMCS loads this file on every page. */

declare(strict_types=1);

use Drover\Storefront;
use Drover\Transfers;

defined('WHMCS') || exit;

// The closure keeps these variables out of WHMCS's scope.
(function (): void {
    $methods = [
        'ShoppingCartValidateProductUpdate' => [Storefront::class, 'validateProduct'],
        'ShoppingCartValidateCheckout' => [Storefront::class, 'validateCheckout'],
        'ShoppingCartValidateUpgrade' => [Storefront::class, 'validateUpgrade'],
        'AfterCronJob' => [Storefront::class, 'afterCronJob'],
        'AfterClientMerge' => [Transfers::class, 'run'],
        'LogActivity' => [Transfers::class, 'afterLogEntry'],
    ];
    foreach ($methods as $hook => $method) {
        add_hook($hook, 1, function (mixed $variables = []) use ($method): ?array {
            require_once __DIR__ . '/drover.php';
            require_once __DIR__ . '/Storefront.php';
            require_once __DIR__ . '/Transfers.php';
            return $method($variables);
        });
    }
})();
