// The Go clients for `clients.py`: `with_go LIBRARY NODES NUMBERS`.
// All timings are the libraries' defaults. A send that fails is repeated, as an application would.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

const clientID = "shop"

var forever = context.Background()

// A sender returns once all numbers are acknowledged.
type sender func(numbers []string) error

// Each function starts a consumer, and returns its library's sender.
var libraries = map[string]func(nodes []string, topic string) sender{
	"franz-go": withFranz, "sarama": withSarama, "kafka-go": withKafkaGo,
}

func main() {
	send := libraries[os.Args[1]](strings.Split(os.Args[2], ","), os.Args[3])
	waiting := make(chan string, 10000)
	go func() {
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			waiting <- lines.Text()
		}
	}()
	for first := range waiting {
		numbers := []string{first}
		for len(waiting) > 0 {
			numbers = append(numbers, <-waiting)
		}
		for failed(send(numbers)) {
		}
		for _, number := range numbers {
			fmt.Println("sent", number)
		}
	}
}

// failed reports an error, if there is one, and pauses before the retry.
func failed(err error) bool {
	if err != nil {
		fmt.Println("again", err)
		time.Sleep(100 * time.Millisecond)
	}
	return err != nil
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func withFranz(nodes []string, topic string) sender {
	at, id := kgo.SeedBrokers(nodes...), kgo.ClientID(clientID)
	consumer := must(kgo.NewClient(at, id, kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic)))
	go func() {
		for {
			fetches := consumer.PollFetches(forever)
			fetches.EachRecord(func(record *kgo.Record) { fmt.Println("seen", string(record.Value)) })
			failed(fetches.Err())
		}
	}()
	producer := must(kgo.NewClient(at, id, kgo.DefaultProduceTopic(topic)))
	return func(numbers []string) error {
		var records []*kgo.Record
		for _, number := range numbers {
			records = append(records, kgo.StringRecord(number))
		}
		return producer.ProduceSync(forever, records...).FirstErr()
	}
}

type saramaHandler struct{}

func (saramaHandler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (saramaHandler) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (saramaHandler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println("seen", string(message.Value))
		session.MarkMessage(message, "")
	}
	return nil
}

func withSarama(nodes []string, topic string) sender {
	config := sarama.NewConfig()
	config.ClientID = clientID
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	config.Producer.RequiredAcks = sarama.WaitForAll
	config.Producer.Return.Successes = true
	group := must(sarama.NewConsumerGroup(nodes, topic, config))
	go func() {
		for {
			failed(group.Consume(forever, []string{topic}, saramaHandler{}))
		}
	}()
	producer := must(sarama.NewSyncProducer(nodes, config))
	return func(numbers []string) error {
		var messages []*sarama.ProducerMessage
		for _, number := range numbers {
			messages = append(messages, &sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder(number)})
		}
		return producer.SendMessages(messages)
	}
}

func withKafkaGo(nodes []string, topic string) sender {
	dialer := *kafka.DefaultDialer
	dialer.ClientID = clientID
	reader := kafka.NewReader(kafka.ReaderConfig{Brokers: nodes, GroupID: topic, Topic: topic, Dialer: &dialer})
	go func() {
		for {
			if message, err := reader.FetchMessage(forever); !failed(err) {
				fmt.Println("seen", string(message.Value))
				failed(reader.CommitMessages(forever, message))
			}
		}
	}()
	writer := kafka.Writer{
		Addr: kafka.TCP(nodes...), Topic: topic, RequiredAcks: kafka.RequireAll,
		Transport: &kafka.Transport{ClientID: clientID},
	}
	return func(numbers []string) error {
		var messages []kafka.Message
		for _, number := range numbers {
			messages = append(messages, kafka.Message{Value: []byte(number)})
		}
		return writer.WriteMessages(forever, messages...)
	}
}
