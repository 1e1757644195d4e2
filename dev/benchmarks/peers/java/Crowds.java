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
import org.redisson.api.RSemaphore;
import org.redisson.api.RedissonClient;
import org.redisson.api.redisnode.RedisNode.InfoSection;
import org.redisson.api.redisnode.RedisNodes;
import org.redisson.config.Config;

/** Redisson's side of tenure/benches/crowds.rs. The arguments are a URL, a scenario and the size of the crowd. */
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

    static double serverSeconds(RedissonClient client) {
        Map<String, String> info = client.getRedisNodes(RedisNodes.SINGLE).getInstance().info(InfoSection.CPU);
        return Double.parseDouble(info.get("used_cpu_user")) + Double.parseDouble(info.get("used_cpu_sys"));
    }
}
