<?php

declare(strict_types=1);

namespace Drover;

/** An error of the API. Its code is the HTTP status, or 0 when no controller has answered. */
final class ApiError extends \RuntimeException
{
    /**
     * @param string $reason what the API calls it, such as QUOTA_EXCEEDED
     * @param string $field the request field that was rejected, if any
     */
    public function __construct(
        string $message,
        int $status = 0,
        public readonly string $reason = '',
        public readonly string $field = '',
    ) {
        parent::__construct($message, $status);
    }

    /** Whether no controller could serve the call, so that it may succeed later. */
    public function isTransient(): bool
    {
        return in_array($this->getCode(), [0, 502, 503], true) || $this->reason === 'RATE_LIMITED';
    }

    /** Whether the controller is older than the call. */
    public function isUnknownCall(): bool
    {
        return in_array($this->reason, ['NO_SUCH_PATH', 'NO_SUCH_METHOD'], true) || $this->getCode() === 501;
    }
}

/** A client of Drover's REST API. The Paymenter extension uses this file too. */
final class Api
{
    /** Seconds between tries: longer than an election. */
    private const PAUSES = [1, 2, 4, 8];
    /** Time limits in seconds: for a command (many hosts give PHP 300), at checkout, and for rendering a page. */
    public const COMMAND = 200;
    public const CHECKOUT = 20;
    public const PAGE = 4;

    private float $deadline;
    private string $token;

    /**
     * @param int $seconds the time limit of all calls together
     * @param string $ca a CA certificate in PEM format, to trust instead of the system's
     * @param bool $allowPlaintext whether the token may go to another machine without TLS
     */
    public function __construct(
        public readonly string $url,
        string $token,
        private readonly int $seconds = self::COMMAND,
        private readonly string $ca = '',
        private readonly bool $allowPlaintext = false,
    ) {
        $this->deadline = microtime(true) + $seconds;
        $this->token = preg_replace('/\s+/', '', $token);
    }

    public function get(string $path, array $query = []): array
    {
        return $this->persist($path . '?' . http_build_query($query, '', '&'), null);
    }

    /** Everything in a list, page by page. */
    public function all(string $path, string $field, array $query = []): \Generator
    {
        do {
            $page = $this->get($path, ['pageSize' => 1000, 'pageToken' => $page['nextPageToken'] ?? ''] + $query);
            foreach ($page[$field] ?? [] as $item) {
                yield $item;
            }
        } while (isset($page['nextPageToken']));
    }

    /** Makes a change once, however often it has to be sent: each try has the same request id. */
    public function change(string $path, array $body = [], string $method = 'POST'): array
    {
        $body['requestId'] = vsprintf('%s%s-%s-%s-%s-%s%s%s', str_split(bin2hex(random_bytes(16)), 4));
        return $this->persist($path, json_encode($body, JSON_THROW_ON_ERROR | JSON_INVALID_UTF8_SUBSTITUTE), $method);
    }

    /** Makes a change. If one of $fields is rejected, repeats it with $fallback merged into the body. */
    public function changeOr(string $path, array $body, array $fields, array $fallback): array
    {
        try {
            return $this->change($path, $body);
        } catch (ApiError $error) {
            return in_array($error->field, $fields, true) ? $this->change($path, array_replace_recursive($body, $fallback)) : throw $error;
        }
    }

    /** The call's response, or null if it fails with this reason. */
    public static function unless(string $reason, callable $call): ?array
    {
        try {
            return $call();
        } catch (ApiError $error) {
            return $error->reason === $reason ? null : throw $error;
        }
    }

    /** Passes each message of a streamed response to $receive as it arrives. */
    public function stream(string $path, array $query, callable $receive): void
    {
        $buffer = '';
        $write = function (\CurlHandle $curl, string $chunk) use (&$buffer, $receive): int {
            $lines = explode("\n", $buffer . $chunk);
            $buffer = array_pop($lines);
            foreach ($lines as $line) {
                $receive($this->decode($curl, $line));
            }
            return strlen($chunk);
        };
        $curl = $this->prepare($path . '?' . http_build_query($query, '', '&'), $this->remaining());
        curl_setopt($curl, CURLOPT_WRITEFUNCTION, $write);
        if (curl_exec($curl) === false) {
            throw new ApiError("$this->url: " . curl_error($curl));
        }
        if ($buffer !== '' || curl_getinfo($curl, CURLINFO_RESPONSE_CODE) !== 200) {
            $receive($this->decode($curl, $buffer));
        }
    }

    /** Waits until an operation has succeeded. */
    public function wait(string $name): void
    {
        // Two seconds are left for the response and the call that follows.
        while (($seconds = min(30, (int) $this->remaining() - 2)) > 0) {
            $operation = $this->get("$name:wait", ['timeout' => "{$seconds}s"]);
            if (isset($operation['error'])) {
                throw new ApiError($operation['error']['message'], 409, $operation['error']['reason']);
            }
            if (isset($operation['finishTime'])) {
                return;
            }
        }
        throw new ApiError("$name is still in progress: run this command again later", 504, 'STILL_RUNNING');
    }

    private function remaining(): float
    {
        return $this->deadline - microtime(true);
    }

    private function persist(string $path, ?string $body, string $method = 'GET'): array
    {
        foreach (self::PAUSES as $pause) {
            try {
                return $this->send($path, $body, $method);
            } catch (ApiError $error) {
                if (!$error->isTransient() || $this->seconds <= self::PAGE || $pause >= $this->remaining()) {
                    throw $error;
                }
                sleep($pause);
            }
        }
        return $this->send($path, $body, $method);
    }

    private function send(string $path, ?string $body, string $method): array
    {
        $curl = $this->prepare($path, min(45, $this->remaining()));
        if ($body !== null) {
            curl_setopt_array($curl, [CURLOPT_POSTFIELDS => $body, CURLOPT_CUSTOMREQUEST => $method]);
        }
        $text = curl_exec($curl);
        if ($text === false) {
            throw new ApiError("$this->url: " . curl_error($curl));
        }
        return $this->decode($curl, $text);
    }

    private function prepare(string $path, float $seconds): \CurlHandle
    {
        $curl = curl_init("$this->url/v1/$path");
        if (preg_match('~^http://(localhost|127(\.\d{1,3}){3}|\[::1\])(:\d+)?(/|$)~iD', $this->url)) {
            // A proxy may be on another machine.
            curl_setopt($curl, CURLOPT_PROXY, '');
        } elseif (stripos($this->url, 'https://') !== 0 && !$this->allowPlaintext) {
            $remedy = 'use HTTPS (in WHMCS, select "Secure"), or allow plaintext as the module\'s manual describes';
            throw new ApiError("$this->url: the token would cross the network unencrypted: $remedy", 400, 'PLAIN_TOKEN');
        }
        curl_setopt_array($curl, [
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_CONNECTTIMEOUT => 5,
            CURLOPT_TIMEOUT => max(1, (int) ceil($seconds)),
            CURLOPT_HTTPHEADER => ["Authorization: Bearer $this->token", 'Content-Type: application/json'],
        ]);
        if ($this->ca !== '') {
            curl_setopt($curl, CURLOPT_CAINFO_BLOB, $this->ca);
        } elseif (is_file(__DIR__ . '/ca.crt')) {
            curl_setopt($curl, CURLOPT_CAINFO, __DIR__ . '/ca.crt');
        }
        return $curl;
    }

    private function decode(\CurlHandle $curl, string $text): array
    {
        $answer = json_decode($text, true);
        $error = $answer['error'] ?? [];
        // A stream reports a late error in its last line. The error of an operation has no `status`.
        $status = isset($error['status']) ? (int) $error['code'] : curl_getinfo($curl, CURLINFO_RESPONSE_CODE);
        if ($status === 200 && is_array($answer)) {
            return $answer;
        }
        throw new ApiError(
            $error['message'] ?? "$this->url returned an unexpected response (HTTP $status): check the host and port",
            $status,
            array_column($error['details'] ?? [], 'reason')[0] ?? '',
            array_column($error['details'] ?? [], 'fieldViolations')[0][0]['field'] ?? '',
        );
    }
}
