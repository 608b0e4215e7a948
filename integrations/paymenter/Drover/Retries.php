<?php

declare(strict_types=1);

namespace Paymenter\Extensions\Servers\Drover;

use App\Models\Service;
use Drover\ApiError;
use Illuminate\Support\Facades\Cache;

/**
 * Repeats the jobs that fail because the cluster is unreachable.
 *
 * Paymenter tries each job once, and changes the service's status whatever the result. This class dispatches the same
 * job again, so that the customer's email is sent when it succeeds.
 */
final class Retries
{
    private const PAUSE_SECONDS = 300;
    private const PERIOD_SECONDS = 3 * 86400;
    /** The statuses in which a repeated job still applies. A customer may have paid or cancelled meanwhile. */
    private const STATUSES = [
        'CreateJob' => ['active', 'suspended'],
        'SuspendJob' => ['suspended'],
        'UnsuspendJob' => ['active'],
        'TerminateJob' => ['cancelled'],
        'UpgradeJob' => ['active', 'suspended'],
    ];

    /** Whether a queue worker runs this code. Otherwise staff have started the action, and see its error. */
    public static function isJob(): bool
    {
        return PHP_SAPI === 'cli';
    }

    /**
     * @template T
     * @param key-of<self::STATUSES> $job
     * @param callable(): T $work
     * @return T
     */
    public static function run(string $job, Service $service, callable $work): mixed
    {
        if (!self::isJob()) {
            return $work();
        }
        $key = "drover $job $service->id";
        $firstFailure = Cache::get($key);
        if ($firstFailure !== null && !in_array($service->status, self::STATUSES[$job], true)) {
            Cache::forget($key);
            // Returning would send the job's email.
            throw new \RuntimeException("$job was not repeated, because the service is now $service->status");
        }
        try {
            $result = $work();
            Cache::forget($key);
            return $result;
        } catch (ApiError $error) {
            $firstFailure = (int) ($firstFailure ?? time());
            if (!$error->isTransient() || time() - $firstFailure > self::PERIOD_SECONDS) {
                Cache::forget($key);
                throw $error;
            }
            Cache::put($key, $firstFailure, 2 * self::PERIOD_SECONDS);
            ("App\\Jobs\\Server\\$job")::dispatch($service)->delay(self::PAUSE_SECONDS);
            throw new \RuntimeException("{$error->getMessage()}; $job is repeated in five minutes", previous: $error);
        }
    }
}
