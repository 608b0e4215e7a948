<?php

/**
 * Calls one method of the Paymenter extension, and prints its result or error as JSON.
 *
 *     php paymenter.php METHOD INPUT
 *
 * Paymenter cannot be installed from Debian's packages, so this has minimal stand-ins for its classes, on Debian's
 * Laravel components. It passes the arguments that Paymenter passes. controller/tests/billing/clients/ uses it.
 */

// phpcs:disable PSR1.Classes.ClassDeclaration.MultipleClasses, PSR1.Files.SideEffects

declare(strict_types=1);

namespace {
    require 'Illuminate/Cache/autoload.php';
    require 'Illuminate/Database/autoload.php';
    require 'Illuminate/Events/autoload.php';
}

namespace App\Classes\Extension {
    class Server
    {
        public function __construct(public mixed $config = [])
        {
        }

        public function config(string $key): mixed
        {
            return $this->config[$key] ?? null;
        }
    }
}

namespace App\Exceptions {
    class DisplayException extends \Exception
    {
    }
}

namespace App\Events\CartItem {
    class Creating
    {
        public function __construct(public \App\Models\CartItem $cartItem)
        {
        }
    }
}

namespace App\Models {
    class Record extends \Illuminate\Database\Eloquent\Model
    {
        protected static $unguarded = true;
    }

    class CartItem extends Record
    {
    }

    class Product extends Record
    {
    }

    class Service extends Record
    {
        public $timestamps = false;
    }

    class User extends Record
    {
    }
}

namespace App\Jobs\Server {
    class Job
    {
        public static function dispatch(\App\Models\Service $service): self
        {
            return new static();
        }

        public function delay(int $seconds): void
        {
            $GLOBALS['dispatched'] = ['job' => static::class, 'delay' => $seconds];
        }
    }

    class CreateJob extends Job
    {
    }

    class SuspendJob extends Job
    {
    }

    class TerminateJob extends Job
    {
    }
}

namespace App\Helpers {
    class ExtensionHelper
    {
        /** @param list<mixed> $arguments */
        public static function call(object $server, string $method, array $arguments): mixed
        {
            return (new \Paymenter\Extensions\Servers\Drover\Drover($server->settings))->$method(...$arguments);
        }

        /** @return array<string, mixed> */
        public static function settingsToArray(mixed $settings): array
        {
            return $settings;
        }
    }
}

namespace {
    use App\Events\CartItem\Creating;
    use App\Models\CartItem;
    use App\Models\Product;
    use App\Models\Service;
    use Illuminate\Database\Capsule\Manager as Capsule;
    use Illuminate\Support\Facades\Facade;
    use Paymenter\Extensions\Servers\Drover\Drover;

    require __DIR__ . '/../../integrations/paymenter/Drover/Drover.php';
    require __DIR__ . '/../../integrations/paymenter/Drover/Forms.php';
    require __DIR__ . '/../../integrations/paymenter/Drover/Retries.php';

    function report(Throwable $error): void
    {
        error_log("reported: {$error->getMessage()}");
    }

    function route(string $name, Service $service): string
    {
        return "$name/$service->id";
    }

    /** A configurable option of the type select, whose only choice has this value. */
    function option(string $value, string $variable): object
    {
        $choice = (object) ['id' => 1, 'env_variable' => $value];
        return (object) ['id' => $variable, 'env_variable' => $variable, 'children' => collect([$choice])];
    }

    set_error_handler(
        fn (int $_, string $message, string $file, int $line): never => throw new Error("$file:$line: $message"),
        E_WARNING | E_NOTICE,
    );
    [$method, $input] = [$argv[1], json_decode($argv[2], true)];
    $input += ['server' => [], 'settings' => [], 'checkout' => [], 'options' => [], 'owners' => []];

    $events = new Illuminate\Events\Dispatcher();
    $cache = new Illuminate\Cache\Repository(new Illuminate\Cache\ArrayStore());
    $cache->putMany($input['cache'] ?? []);
    Facade::setFacadeApplication(['events' => $events, 'cache' => $cache]);
    $database = new Capsule();
    $database->addConnection(['driver' => 'sqlite', 'database' => ':memory:']);
    $database->setAsGlobal();
    $database->setEventDispatcher($events);
    $database->bootEloquent();
    Capsule::statement('CREATE TABLE services (id INTEGER, user_id INTEGER)');
    Capsule::statement("CREATE TABLE users AS SELECT 8 id, 'Max Roe' name");
    foreach ($input['owners'] as $id => $user) {
        Capsule::table('services')->insert(['id' => $id, 'user_id' => $user]);
    }

    $config = $input['server'] + ['url' => getenv('DROVER_URL') . '/', 'token' => getenv('DROVER_TOKEN') . "\n"];
    $settings = $input['settings'] + ['plan' => 'small', 'image' => 'debian', 'location' => null];
    $product = new Product([
        'server' => (object) ['extension' => 'Drover', 'settings' => $config],
        'settings' => $settings,
        'configOptions' => collect($input['options'])->map(option(...))->values(),
    ]);
    $service = new Service([
        'id' => $input['service'] ?? 42,
        'user_id' => $input['user'] ?? 7,
        'status' => $input['status'] ?? 'active',
        'user' => (object) ['name' => 'Zoë Doe'],
        'product' => $product,
    ]);
    $service->syncOriginal()->exists = true;
    $item = new CartItem([
        'product' => $product,
        'cart' => (object) ['user_id' => $input['user'] ?? null],
        'quantity' => $input['quantity'] ?? 1,
        'checkout_config' => $input['checkout'],
        'config_options' => array_map(
            fn (string $name): array => ['option_id' => $name, 'option_env_variable' => $name, 'value' => 1],
            array_keys($input['options']),
        ),
    ]);
    $extension = new Drover($config);
    $extension->boot();
    try {
        echo json_encode(['result' => match ($method) {
            'addToCart' => $events->until(new Creating($item)),
            'assign' => $service->update(['user_id' => $input['to']]),
            'getCheckoutConfig' => $extension->getCheckoutConfig($product, [], $settings),
            'getConfig', 'getProductConfig', 'testConfig' => $extension->$method([]),
            default => $extension->$method($service, $settings, $input['options'] + $input['checkout']),
        }]);
    } catch (Exception $error) {
        $key = $error instanceof App\Exceptions\DisplayException ? 'shown' : 'error';
        echo json_encode([$key => $error->getMessage()] + ($dispatched ?? []));
    }
}
