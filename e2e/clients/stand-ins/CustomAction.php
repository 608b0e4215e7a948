<?php

declare(strict_types=1);

namespace WHMCS\Module\Server;

/** A stand-in for WHMCS's class, after its developer documentation. */
final class CustomAction
{
    /**
     * Runs the action at once, as a click would.
     *
     * @param list<mixed> $arguments
     * @param list<string> $permissions
     * @return array<string, mixed>
     */
    public static function factory(
        string $id,
        string $label,
        callable $call,
        array $arguments,
        array $permissions,
    ): array {
        return ['label' => $label, 'permissions' => $permissions] + $call(...$arguments);
    }
}
