<?php

/** Validates orders before payment, and does the cron run's work. WHMCS loads this file on every page. */

declare(strict_types=1);

use Drover\Storefront;

defined('WHMCS') || exit;

// The closure keeps these variables out of WHMCS's scope.
(function (): void {
    $methods = [
        'ShoppingCartValidateProductUpdate' => 'validateProduct',
        'ShoppingCartValidateCheckout' => 'validateCheckout',
        'ShoppingCartValidateUpgrade' => 'validateUpgrade',
        'AfterCronJob' => 'afterCronJob',
    ];
    foreach ($methods as $hook => $method) {
        add_hook($hook, 1, function (mixed $variables = []) use ($method): ?array {
            require_once __DIR__ . '/drover.php';
            require_once __DIR__ . '/Storefront.php';
            return Storefront::$method($variables);
        });
    }
})();
