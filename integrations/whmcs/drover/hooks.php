<?php

/** Validates orders before payment. WHMCS loads this file on every page. */

declare(strict_types=1);

defined('WHMCS') || exit;

add_hook('ShoppingCartValidateProductUpdate', 1, function (array $form): array {
    require_once __DIR__ . '/drover.php';
    return _drover_validate_cart($form);
});
