import com.google.gson.FieldNamingPolicy;
import com.google.gson.Gson;
import com.google.gson.GsonBuilder;
import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The Java worker: Redisson's RLock. ../README.md describes its input and output. */
public class Peers {
    static final ExecutorService THREADS = Executors.newCachedThreadPool();

    record Settings(String variant, int port, long ttlMs) {}

    record Order(Settings client, List<String> keys, long runMs, long holdMs, long awayMs) {}

    record Hold(long asked, long granted, long releasing) {}

    record TaskReport(long locks, List<Hold> holds) {}

    record Report(List<TaskReport> tasks, long jitMs) {}

    public static void main(String[] args) {
        // Without an exit, Redisson's threads would keep the process alive.
        try {
            serve();
            System.exit(0);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    static void serve() throws Exception {
        Gson json = new GsonBuilder().setFieldNamingPolicy(FieldNamingPolicy.LOWER_CASE_WITH_UNDERSCORES).create();
        Map<Settings, RedissonClient> clients = new HashMap<>();
        Scanner input = new Scanner(System.in);
        while (input.hasNextLine()) {
            Order order = json.fromJson(input.nextLine(), Order.class);
            RedissonClient client = clients.computeIfAbsent(order.client, Peers::open);
            System.out.println(json.toJson(run(client, order)));
        }
    }

    static RedissonClient open(Settings settings) {
        Config config = new Config();
        // Redisson renews this ttl in the background.
        config.setLockWatchdogTimeout(settings.ttlMs);
        config.useSingleServer().setAddress("redis://127.0.0.1:" + settings.port);
        return Redisson.create(config);
    }

    static Report run(RedissonClient client, Order order) throws Exception {
        List<RLock> locks = order.keys.stream().map(client::getLock).toList();
        long jitBefore = jitMillis();
        long deadline = System.nanoTime() + order.runMs * 1_000_000;

        List<Future<TaskReport>> tasks = new ArrayList<>();
        for (RLock lock : locks) {
            if (order.client.variant.equals("async")) {
                AsyncTask task = new AsyncTask(lock, tasks.size(), deadline, new CompletableFuture<>());
                task.cycle(0);
                tasks.add(task.report);
            } else {
                tasks.add(THREADS.submit(() -> cycle(lock, order, deadline)));
            }
        }

        List<TaskReport> reports = new ArrayList<>();
        for (Future<TaskReport> task : tasks) {
            reports.add(task.get());
        }
        return new Report(reports, jitMillis() - jitBefore);
    }

    static TaskReport cycle(RLock lock, Order order, long deadline) throws InterruptedException {
        List<Hold> holds = new ArrayList<>();
        for (long locks = 0; ; locks++) {
            long asked = System.nanoTime();
            lock.lock();
            if (order.holdMs > 0) {
                long granted = System.nanoTime();
                Thread.sleep(order.holdMs);
                holds.add(new Hold(asked, granted, System.nanoTime()));
            }
            lock.unlock();
            if (System.nanoTime() > deadline) {
                return new TaskReport(locks, holds);
            }
            if (order.awayMs > 0) {
                Thread.sleep(ThreadLocalRandom.current().nextLong(2 * order.awayMs + 1));
            }
        }
    }

    /** A task without a thread, for runs without pauses. Redisson takes its id in place of a thread's. */
    record AsyncTask(RLock lock, long id, long deadline, CompletableFuture<TaskReport> report) {
        void cycle(long locks) {
            lock.lockAsync(id).thenCompose(granted -> lock.unlockAsync(id)).whenComplete((released, error) -> {
                if (error != null) {
                    report.completeExceptionally(error);
                } else if (System.nanoTime() > deadline) {
                    report.complete(new TaskReport(locks, List.of()));
                } else {
                    cycle(locks + 1);
                }
            });
        }
    }

    static long jitMillis() {
        return ManagementFactory.getCompilationMXBean().getTotalCompilationTime();
    }
}
