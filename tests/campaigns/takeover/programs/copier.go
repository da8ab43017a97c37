// A transactional copier with franz-go: `copier ADDRESS NAME INSTANCE SETTING=VALUE…`.
// It copies NAME-in to NAME-out. The session aborts and rewinds by itself; its errors are fatal.
package main

import (
	"context"
	"errors"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	name, instance, forever := os.Args[2], os.Args[3], context.Background()
	options := []kgo.Opt{
		kgo.SeedBrokers(os.Args[1]),
		kgo.ConsumerGroup(name),
		kgo.ConsumeTopics(name + "-in"),
		kgo.DefaultProduceTopic(name + "-out"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.AlwaysRetryEOF(), // a proxy accepts a connection, and closes it if the server is down
		kgo.MetadataMinAge(500 * time.Millisecond),
		kgo.WithLogger(kgo.BasicLogger(os.Stderr, kgo.LogLevelInfo, nil)),
	}
	for _, word := range os.Args[4:] {
		options = append(options, optionsFor(word)...)
	}
	session, err := kgo.NewGroupTransactSession(options...)
	check(err)
	_, _, err = session.Client().ProducerID(forever) // fences older instances now
	check(err)
	for {
		fetches := session.PollFetches(forever)
		fetches.EachError(func(_ string, _ int32, err error) {
			if errors.Is(err, kerr.FencedInstanceID) {
				check(err)
			}
			log.Print(err)
		})
		if fetches.Empty() {
			continue
		}
		check(session.Begin())
		var copies []*kgo.Record
		for _, record := range fetches.Records() {
			copies = append(copies, &kgo.Record{Key: []byte(instance), Value: record.Value})
		}
		isWritten := session.ProduceSync(forever, copies...).FirstErr() == nil
		_, err = session.End(forever, kgo.TransactionEndTry(isWritten))
		check(err)
	}
}

// optionsFor translates a setting of Kafka's client for Java.
func optionsFor(word string) []kgo.Opt {
	setting, value, _ := strings.Cut(word, "=")
	duration, _ := time.ParseDuration(value + "ms")
	switch setting {
	case "transactional.id":
		return []kgo.Opt{kgo.TransactionalID(value)}
	case "transaction.timeout.ms":
		return []kgo.Opt{kgo.TransactionTimeout(duration)}
	case "session.timeout.ms":
		return []kgo.Opt{kgo.SessionTimeout(duration)}
	case "heartbeat.interval.ms":
		return []kgo.Opt{kgo.HeartbeatInterval(duration)}
	case "group.instance.id":
		return []kgo.Opt{kgo.InstanceID(value)}
	case "group.protocol":
		return []kgo.Opt{kgo.ServerSideBalancer()}
	case "auto.offset.reset":
		return []kgo.Opt{kgo.ConsumeResetOffset(kgo.NewOffset().AtStart())}
	}
	log.Fatal("unknown setting ", setting)
	return nil
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
