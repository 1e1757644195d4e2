package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"github.com/redis/rueidis"
	"github.com/redis/rueidis/rueidislock"
)

// An acquire function returns a function that releases the lock, or nil if the library gave up.
type acquire func() func()

func (try acquire) untilGranted() func() {
	for {
		if release := try(); release != nil {
			return release
		}
	}
}

// A client creates the lock of one task.
type client func(key string) acquire

type settings struct {
	Library string
	Variant string
	Port    int
	TTLMs   int `json:"ttl_ms"`
	PollMs  int `json:"poll_ms"`
}

func open(settings settings) client {
	ctx := context.Background()
	address := fmt.Sprint("127.0.0.1:", settings.Port)
	ttl := millis(settings.TTLMs)
	poll := millis(settings.PollMs)
	switch settings.Library {
	case "redsync":
		sync := redsync.New(goredis.NewPool(goRedis(address, settings.Variant)))
		options := []redsync.Option{redsync.WithExpiry(ttl)}
		if poll > 0 {
			options = append(options, redsync.WithRetryDelay(poll), redsync.WithTries(1_000_000))
		}
		return func(key string) acquire {
			mutex := sync.NewMutex(key, options...)
			return func() func() {
				if err := mutex.Lock(); err != nil {
					return nil
				}
				return func() {
					if ok, err := mutex.Unlock(); !ok || err != nil {
						panic(fmt.Sprint("cannot release: ", err))
					}
				}
			}
		}
	case "redislock":
		locks := redislock.New(goRedis(address, settings.Variant))
		return func(key string) acquire {
			return func() func() {
				var options *redislock.Options
				if poll > 0 {
					options = &redislock.Options{RetryStrategy: redislock.LinearBackoff(poll)}
				}
				lock, err := locks.Obtain(ctx, key, ttl, options)
				if errors.Is(err, redislock.ErrNotObtained) || errors.Is(err, context.DeadlineExceeded) {
					return nil
				}
				must(err)
				return func() { must(lock.Release(ctx)) }
			}
		}
	case "rueidislock":
		locker, err := rueidislock.NewLocker(rueidislock.LockerOption{
			ClientOption: rueidis.ClientOption{InitAddress: []string{address}},
			// Its documentation recommends both for a single Redis from 7.0.5 on.
			KeyMajority:    1,
			NoLoopTracking: true,
			KeyValidity:    ttl,
			// After a reply that takes longer than this (20 ms by default), WithContext deletes its key and waits for
			// a notification. NoLoopTracking suppresses that notification, so the task would wait forever.
			TryNextAfter: ttl,
		})
		must(err)
		return func(key string) acquire {
			return func() func() {
				if settings.Variant == "retry" {
					return waitBriefly(locker, key)
				}
				_, cancel, err := locker.WithContext(ctx, key)
				must(err)
				return cancel
			}
		}
	}
	panic("unknown library: " + settings.Library)
}

func goRedis(address, variant string) redis.UniversalClient {
	pooled := redis.NewClient(&redis.Options{Addr: address})
	if variant != "pipelined" {
		return pooled
	}
	pipelined, err := pooled.AutoPipeline()
	must(err)
	return pipelined
}

// waitBriefly gives up after 100 ms, because a waiter of rueidislock 1.0.80 can miss all notifications: if the goroutine
// of a failed attempt ends before the failure is counted, it unregisters the waiter.
func waitBriefly(locker rueidislock.Locker, key string) func() {
	// A context with a deadline would also shorten the ttl.
	ctx, giveUp := context.WithCancel(context.Background())
	timer := time.AfterFunc(100*time.Millisecond, giveUp)
	_, release, err := locker.WithContext(ctx, key)
	if timer.Stop() {
		must(err)
		return release
	}
	if err == nil {
		release()
	}
	return nil
}
