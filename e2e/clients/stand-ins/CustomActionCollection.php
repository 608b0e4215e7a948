<?php

declare(strict_types=1);

namespace WHMCS\Module\Server;

/** A stand-in for WHMCS's class, after its developer documentation. */
final class CustomActionCollection
{
    /** @var list<array<string, mixed>> */
    public array $actions = [];

    /** @param array<string, mixed> $action */
    public function add(array $action): void
    {
        $this->actions[] = $action;
    }
}
