import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Stream;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RRateLimiter;
import org.redisson.api.RSemaphore;
import org.redisson.api.RateType;
import org.redisson.api.RedissonClient;
import org.redisson.api.redisnode.RedisNode.InfoSection;
import org.redisson.api.redisnode.RedisNodes;
import org.redisson.config.Config;

/**
 * Redisson's side of crowds.rs and rate_limits.rs in tenure/benches. The arguments are a URL, a scenario and the size of
 * the crowd.
 */
public class Crowds {
    static final ExecutorService THREADS = Executors.newCachedThreadPool();

    public static void main(String[] args) {
        try {
            Config config = new Config();
            config.useSingleServer().setAddress(args[0]);
            RedissonClient client = Redisson.create(config);
            int crowd = Integer.parseInt(args[2]);
            // The first round lets the JVM compile its code and start its threads.
            System.out.println(switch (args[1]) {
                case "semaphore" -> Math.min(semaphore(client, crowd), semaphore(client, crowd));
                case "readers" -> Math.min(readers(client, "first", crowd), readers(client, "second", crowd));
                case "rate" -> rate(client, crowd);
                default -> fair(client, crowd);
            });
            System.exit(0);
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    static List<Future<Object>> start(int crowd, Callable<Object> task) {
        return Stream.generate(() -> THREADS.submit(task)).limit(crowd).toList();
    }

    /** The seconds until each thread has worked for 10 ms under one of 8 permits. */
    static double semaphore(RedissonClient client, int crowd) throws Exception {
        RSemaphore semaphore = client.getSemaphore("semaphore");
        semaphore.trySetPermits(8);
        long start = System.nanoTime();
        List<Future<Object>> tasks = start(crowd, () -> {
            semaphore.acquire();
            Thread.sleep(10);
            semaphore.release();
            return null;
        });
        for (Future<Object> task : tasks) {
            task.get();
        }
        return (System.nanoTime() - start) / 1e9;
    }

    /** The seconds until so many readers hold the lock, one after the other. */
    static double readers(RedissonClient client, String name, int crowd) throws Exception {
        RLock lock = client.getReadWriteLock(name).readLock();
        long start = System.nanoTime();
        for (long reader = 0; reader < crowd; reader++) {
            lock.lockAsync(reader).get();
        }
        return (System.nanoTime() - start) / 1e9;
    }

    /** The server's microseconds for a hand-over. Each thread is a waiter in the server's queue. */
    static double fair(RedissonClient client, int crowd) throws Exception {
        RLock lock = client.getFairLock("fair " + crowd);
        AtomicLong done = new AtomicLong();
        start(crowd, () -> {
            while (true) {
                lock.lock();
                lock.unlock();
                done.incrementAndGet();
            }
        });
        Thread.sleep(4000);
        double before = serverSeconds(client);
        done.set(0);
        Thread.sleep(3000);
        return (serverSeconds(client) - before) * 1e6 / Math.max(done.get(), 1);
    }

    /** The seconds, and the server's, for each step of rate_limits.rs. */
    static String rate(RedissonClient client, int crowd) throws Exception {
        int limit = 10 * crowd;
        String tried = "";
        // Only the last round counts. The earlier ones make 80,000 calls, however small the crowd is.
        for (int round = 0; round <= 4000 / crowd; round++) {
            RRateLimiter limiter = limiter(client, "tried " + crowd + " " + round, limit, 60);
            tried = timeCalls(client, crowd, 10, limiter::tryAcquire);
            tried += timeCalls(client, crowd, 10, () -> !limiter.tryAcquire());
        }
        RRateLimiter limiter = limiter(client, "awaited " + crowd, limit, 5);
        return tried + timeCalls(client, crowd, 20, () -> {
            limiter.acquire();
            return true;
        });
    }

    static RRateLimiter limiter(RedissonClient client, String name, int limit, int seconds) {
        RRateLimiter limiter = client.getRateLimiter(name);
        limiter.trySetRate(RateType.OVERALL, limit, Duration.ofSeconds(seconds));
        return limiter;
    }

    static String timeCalls(RedissonClient client, int crowd, int callsEach, Callable<Boolean> call) throws Exception {
        double before = serverSeconds(client);
        long start = System.nanoTime();
        List<Future<Object>> tasks = start(crowd, () -> {
            for (int n = 0; n < callsEach; n++) {
                if (!call.call()) {
                    throw new IllegalStateException("the rate limiter gave the wrong answer");
                }
            }
            return null;
        });
        for (Future<Object> task : tasks) {
            task.get();
        }
        return (System.nanoTime() - start) / 1e9 + " " + (serverSeconds(client) - before) + " ";
    }

    static double serverSeconds(RedissonClient client) {
        Map<String, String> info = client.getRedisNodes(RedisNodes.SINGLE).getInstance().info(InfoSection.CPU);
        return Double.parseDouble(info.get("used_cpu_user")) + Double.parseDouble(info.get("used_cpu_sys"));
    }
}
