<?php

declare(strict_types=1);

namespace Drover;

/** An error of the API. Its code is the HTTP status, or 0 when no controller has answered. */
final class ApiError extends \RuntimeException
{
    /** @param string $reason what the API calls it, such as QUOTA_EXCEEDED */
    public function __construct(string $message, int $status = 0, public readonly string $reason = '')
    {
        parent::__construct($message, $status);
    }
}

/** Calls of Drover's REST API, at the server that WHMCS names. */
final class Api
{
    /** Seconds between tries: longer than an election. */
    private const PAUSES = [1, 2, 4, 8];

    public readonly string $url;
    private string $token;

    public function __construct(array $params)
    {
        $host = trim(($params['serverhostname'] ?? '') ?: $params['serverip']);
        $host = str_contains($host, ':') ? '[' . trim($host, '[]') . ']' : $host;
        $port = ($params['serverport'] ?? 0) ?: 7443;
        $this->url = (empty($params['serversecure']) ? 'http' : 'https') . "://$host:$port";
        $this->token = preg_replace('/\s+/', '', ($params['serveraccesshash'] ?? '') ?: $params['serverpassword']);
    }

    public function get(string $path, array $query = []): array
    {
        return $this->persist($path . '?' . http_build_query($query, '', '&'), null);
    }

    /** Everything in a list, page by page. */
    public function all(string $path, string $field): \Generator
    {
        do {
            $page = $this->get($path, ['pageSize' => 1000, 'pageToken' => $page['nextPageToken'] ?? '']);
            foreach ($page[$field] ?? [] as $item) {
                yield $item;
            }
        } while (isset($page['nextPageToken']));
    }

    /** Makes a change once, however often it has to be sent: each try has the same request id. */
    public function change(string $path, array $body = []): array
    {
        $body['requestId'] = vsprintf('%s%s-%s-%s-%s-%s%s%s', str_split(bin2hex(random_bytes(16)), 4));
        return $this->persist($path, json_encode($body, JSON_THROW_ON_ERROR | JSON_INVALID_UTF8_SUBSTITUTE));
    }

    /** Waits until an operation has succeeded, for less than the 300 s that many hosts give PHP. */
    public function wait(string $name): void
    {
        for ($until = time() + 200; time() < $until;) {
            $operation = $this->get("$name:wait", ['timeout' => '30s']);
            if (isset($operation['error'])) {
                throw new ApiError($operation['error']['message'], 409, $operation['error']['reason']);
            }
            if (isset($operation['finishTime'])) {
                return;
            }
        }
        throw new ApiError("$name is still under way: run this command again in a while", 504);
    }

    private function persist(string $path, ?string $body): array
    {
        foreach (self::PAUSES as $pause) {
            try {
                return $this->send($path, $body);
            } catch (ApiError $error) {
                if (!in_array($error->getCode(), [0, 502, 503], true) && $error->reason !== 'RATE_LIMITED') {
                    throw $error;
                }
                sleep($pause);
            }
        }
        return $this->send($path, $body);
    }

    private function send(string $path, ?string $body): array
    {
        $curl = curl_init("$this->url/v1/$path");
        curl_setopt_array($curl, [
            CURLOPT_RETURNTRANSFER => true,
            CURLOPT_CONNECTTIMEOUT => 5,
            CURLOPT_TIMEOUT => 45,
            CURLOPT_HTTPHEADER => ["Authorization: Bearer $this->token", 'Content-Type: application/json'],
        ]);
        if ($body !== null) {
            curl_setopt($curl, CURLOPT_POSTFIELDS, $body);
        }
        if (is_file(__DIR__ . '/ca.crt')) {
            curl_setopt($curl, CURLOPT_CAINFO, __DIR__ . '/ca.crt');
        }
        $text = curl_exec($curl);
        if ($text === false) {
            throw new ApiError("$this->url: " . curl_error($curl));
        }
        $status = curl_getinfo($curl, CURLINFO_RESPONSE_CODE);
        $answer = json_decode($text, true);
        if ($status === 200 && is_array($answer)) {
            return $answer;
        }
        $message = $answer['error']['message'] ?? "$this->url answers HTTP $status, and not as Drover does";
        throw new ApiError($message, $status, array_column($answer['error']['details'] ?? [], 'reason')[0] ?? '');
    }
}
