package soak

// These clients come and go, and never use a name twice. Whatever a broker keeps for one of them
// therefore adds up.

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const feedsPerRound = 12

// openFeeds gives each of some feeds one record. They follow one, two or three keys.
func (l *load) openFeeds(ctx context.Context, round uint64) error {
	feeds, ctx := errgroup.WithContext(ctx)
	for n := range feedsPerRound {
		key := fmt.Sprint("visitor-", round, "-", n)
		followed := []string{key, key + "/quiet", "lobby"}[:1+n%3]
		feeds.Go(func() error { return l.receiveOwnRecord(ctx, l.Brokers[n/3%len(l.Brokers)].URL(), followed) })
	}
	return feeds.Wait()
}

// receiveOwnRecord acts as a web page with a token of its own. It opens a feed, writes the feed's
// first key, and disconnects when that record arrives.
func (l *load) receiveOwnRecord(ctx context.Context, server string, followed []string) error {
	token, err := l.createToken(ctx, followed)
	if err != nil {
		return err
	}
	send := func(method, route string, query url.Values, body string) (*http.Response, error) {
		address := server + "/v1/topics/" + sideTopic + route + "?" + query.Encode()
		request, err := http.NewRequestWithContext(ctx, method, address, strings.NewReader(body))
		if err != nil {
			return nil, err
		}
		request.Header.Set("Authorization", "Bearer "+token)
		return http.DefaultClient.Do(request)
	}
	response, err := send(http.MethodGet, "/events", url.Values{"key": followed, "last": {"1"}}, "")
	if err != nil {
		return err
	}
	defer response.Body.Close()
	value := "for " + followed[0]
	written, err := send(http.MethodPost, "/records", url.Values{"key": followed[:1]}, value)
	if err != nil {
		return err
	}
	defer written.Body.Close()
	if written.StatusCode != http.StatusOK {
		return fmt.Errorf("a write has returned %s", written.Status)
	}
	lines, last := bufio.NewScanner(response.Body), ""
	for lines.Scan() {
		if strings.Contains(lines.Text(), value) {
			return nil
		}
		if lines.Text() != "" {
			last = lines.Text()
		}
	}
	return errors.Join(fmt.Errorf("a feed has ended with %s and the line %q", response.Status, last), lines.Err())
}

// createToken returns a token whose subject is the first of its keys.
func (l *load) createToken(ctx context.Context, keys []string) (string, error) {
	own := &v1.KeySet{Topics: []string{sideTopic}}
	for _, key := range keys {
		own.Keys = append(own.Keys, &v1.Payload{Form: &v1.Payload_Text{Text: key}})
	}
	created, err := l.client.Access().CreateToken(ctx, &v1.CreateTokenRequest{
		Subject: keys[0], Keys: &v1.TokenKeys{Read: own, Write: own},
	})
	return created.GetToken(), err
}

// useTemporaryKafkaGroup is useTemporaryGroup for Kafka's protocol.
func (l *load) useTemporaryKafkaGroup(ctx context.Context, round uint64) error {
	name := fmt.Sprint("temporary-kafka-", round)
	member, err := kgo.NewClient(kgo.SeedBrokers(l.Brokers[0].Kafka), kgo.ClientID(name), kgo.ConsumerGroup(name),
		kgo.ConsumeTopics(kafkaTopic), kgo.ConsumeResetOffset(kgo.NewOffset().AtEnd()))
	if err != nil {
		return err
	}
	defer member.Close()
	err = member.PollFetches(ctx).Err()
	if err := errors.Join(err, member.CommitUncommittedOffsets(ctx), member.LeaveGroupContext(ctx)); err != nil {
		return err
	}
	deleted, err := (&kmsg.DeleteGroupsRequest{Groups: []string{name}}).RequestWith(ctx, member)
	if err != nil {
		return err
	}
	return kerr.ErrorForCode(deleted.Groups[0].ErrorCode)
}

// useTemporaryGroup joins a new group, reads a record, and deletes the group.
func (l *load) useTemporaryGroup(ctx context.Context, round uint64) error {
	name := fmt.Sprint("temporary-", round)
	member, err := l.client.ConsumeGroup(nativeTopic, name, client.GroupConfig{From: client.Latest()})
	if err != nil {
		return err
	}
	for _, err = range member.Records(ctx) {
		break
	}
	if err := errors.Join(err, member.Leave(ctx)); err != nil {
		return err
	}
	_, err = l.client.Groups().DeleteGroup(ctx, &v1.DeleteGroupRequest{Topic: nativeTopic, Group: name})
	return err
}
