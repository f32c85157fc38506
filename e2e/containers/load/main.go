// Command load writes numbered records with native and Kafka clients, with and without
// transactions, and follows them in consumer groups. The clients have their default retries. It
// runs until it is killed, and prints one line for each event:
//
//	acknowledged TOPIC NUMBER
//	consumed TOPIC NUMBER
//	rejoining TOPIC ERROR
//	failed TOPIC ERROR
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"flag"
	"fmt"
	"log"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
)

// interval is the time between the records of one writer.
const interval = 200 * time.Millisecond

// keys is the number of record keys. A record's key is its number modulo keys.
const keys = 8

// target says how to reach the cluster.
type target struct {
	api, kafka string
	key        string
	tls        *tls.Config
}

func main() {
	var to target
	flag.StringVar(&to.api, "api", "", "`URL` of the API")
	flag.StringVar(&to.kafka, "kafka", "", "`HOST:PORT` of a Kafka listener")
	keyFile := flag.String("key-file", "", "`FILE` with an API key")
	caFile := flag.String("tls-ca", "", "`FILE` with the CAs to trust")
	prefix := flag.String("prefix", "", "`PREFIX` of the topics' names")
	flag.Parse()
	if err := to.readCredentials(*keyFile, *caFile); err != nil {
		log.Fatal(err)
	}

	var clients sync.WaitGroup
	start := func(topic string, run func(context.Context, *stream) error) {
		clients.Go(func() { supervise(&stream{topic: *prefix + topic}, run) })
	}
	start("native", to.produceNative)
	start("native", to.consumeNative)
	start("native-transactions", to.transactNative)
	start("kafka", to.produceKafka)
	start("kafka", to.consumeKafka)
	start("kafka-transactions", to.transactKafka)
	clients.Wait()
}

func (to *target) readCredentials(keyFile, caFile string) error {
	authorities, err := os.ReadFile(caFile)
	if err != nil {
		return err
	}
	to.tls = &tls.Config{RootCAs: x509.NewCertPool()}
	if !to.tls.RootCAs.AppendCertsFromPEM(authorities) {
		return fmt.Errorf("%s has no certificate", caFile)
	}
	to.key, err = client.ReadKeyFile(keyFile)
	return err
}

// supervise reports each error of a client, and then starts a new one.
func supervise(s *stream, run func(context.Context, *stream) error) {
	for range time.Tick(time.Second) {
		fmt.Printf("failed %s %q\n", s.topic, run(context.Background(), s))
	}
}

// stream is the sequence of one topic's records.
type stream struct {
	topic string
	last  int // a number is never used again, even if its write failed
}

// record is a record of either protocol.
type record struct{ key, value []byte }

// write calls send with count new records at a time, until it fails.
func (s *stream) write(count int, send func([]record) error) error {
	ticks := time.Tick(time.Duration(count) * interval)
	for {
		<-ticks
		var records []record
		for range count {
			s.last++
			records = append(records, record{[]byte(strconv.Itoa(s.last % keys)), []byte(strconv.Itoa(s.last))})
		}
		if err := send(records); err != nil {
			return err
		}
		for _, r := range records {
			fmt.Printf("acknowledged %s %s\n", s.topic, r.value)
		}
	}
}

func (s *stream) reportConsumed(value []byte) {
	fmt.Printf("consumed %s %s\n", s.topic, value)
}

// reportRejoining reports an error after which a consumer joins its group again automatically.
func (s *stream) reportRejoining(cause error) {
	fmt.Printf("rejoining %s %q\n", s.topic, cause)
}
