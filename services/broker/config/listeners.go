package config

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/listeners"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/storage"
)

// endpoint is a port that the broker listens on.
type endpoint struct {
	name, addr string
	advertised string // a host or an address; "" if clients use addr
	usualPort  int
	secure     bool
}

func (c Config) listEndpoints() []endpoint {
	secure, mutual := c.TLS.Cert != "", c.TLS.Cert != "" && c.TLS.CA != ""
	all := []endpoint{
		{"api", c.API, c.Advertise, 4040, secure},
		{"ops", c.Ops, c.Advertise, 4041, secure},
		{"rpc", c.RPC, c.Advertise, 4042, mutual},
		{"raft", c.Raft, c.Advertise, 4043, mutual},
		{"gossip", c.Gossip, c.Advertise, 4044, c.GossipKeys != ""},
	}
	if c.Kafka != "" {
		all = append(all, endpoint{"kafka", c.Kafka, cmp.Or(c.KafkaAdvertise, c.Advertise), 9092, secure})
	}
	for _, l := range c.NamedListeners() {
		all = append(all, endpoint{"kafka_listeners " + l.Name, l.Address, l.Advertise, 9094, l.TLS})
	}
	return all
}

// NamedListeners returns the valid KafkaListeners with their defaults. Validate reports the others.
func (c Config) NamedListeners() (all []listeners.Listener) {
	for _, text := range c.KafkaListeners {
		if l, err := c.parseListener(text); err == nil {
			all = append(all, l)
		}
	}
	return all
}

// RegisteredAttributes returns the Attributes together with the reserved ones.
func (c Config) RegisteredAttributes() map[string]string {
	all := map[string]string{}
	maps.Copy(all, root.WithSlot(c.Attributes, c.Slot))
	for _, l := range c.NamedListeners() {
		all[listeners.AttributePrefix+l.Name] = l.Advertise
	}
	return all
}

func (c Config) parseListener(text string) (listeners.Listener, error) {
	l, err := listeners.Parse(text, c.TLS.Cert != "")
	if err != nil {
		return l, err
	}
	host, port, _ := net.SplitHostPort(l.Address)
	isExposed := !transport.IsLoopback(host)
	// A listener on one interface usually serves another network than the setting advertise names.
	if net.ParseIP(host).IsUnspecified() {
		host = c.Advertise
	}
	l.Advertise = cmp.Or(l.Advertise, net.JoinHostPort(host, port))
	switch {
	case !isAddress(l.Address):
		return l, errors.New("want a host and a port other than 0 after the name, such as 0.0.0.0:9094")
	case !isDestination(l.Advertise):
		return l, errors.New("set the option advertise to the host:port at which clients reach this broker")
	case len(l.Advertise) > root.MaxAttribute:
		return l, fmt.Errorf("want an advertised address of at most %d bytes", root.MaxAttribute)
	case l.TLS && c.TLS.Cert == "":
		return l, errors.New("tls=on requires tls_cert and tls_key")
	case isExposed && !l.TLS && c.TLS.Cert != "" && !c.Insecure:
		return l, errors.New("other machines would send credentials and records in plaintext: " +
			"remove tls=off, listen on 127.0.0.1, or set insecure: true")
	}
	return l, nil
}

// validateKafka checks the Kafka settings, apart from the rules that apply to every endpoint.
func (c Config) validateKafka() (faults []error) {
	fault := func(format string, args ...any) {
		faults = append(faults, fmt.Errorf(format+": %w", append(args, storage.ErrInvalid)...))
	}
	if c.KafkaAdvertise != "" && !isDestination(c.KafkaAdvertise) {
		fault("kafka_advertise %q: want the host:port at which Kafka clients reach this broker", c.KafkaAdvertise)
	}
	if c.Kafka == "" && (c.KafkaAdvertise != "" || c.KafkaAutoCreate) {
		fault("kafka_advertise and kafka_auto_create need the listener: set kafka, for example to 127.0.0.1:9092")
	}
	if c.KafkaDefaultPartitions < 0 || c.KafkaDefaultPartitions > partition.Max {
		fault("kafka_default_partitions %d: want 1 to %d", c.KafkaDefaultPartitions, partition.Max)
	}
	// All versions choose group coordinators among the brokers that have the main listener.
	if c.Kafka == "" && len(c.KafkaListeners) > 0 {
		fault("kafka_listeners needs the main listener: set kafka, for example to 127.0.0.1:9092")
	}
	var names []string
	for _, text := range c.KafkaListeners {
		l, err := c.parseListener(text)
		if err != nil {
			fault("kafka_listeners %q: %v", text, err)
		} else if slices.Contains(names, l.Name) {
			fault("kafka_listeners names %s twice: give each listener its own name", l.Name)
		}
		names = append(names, l.Name)
	}
	if len(names) > 0 && len(c.RegisteredAttributes()) > root.MaxAttributes {
		fault("kafka_listeners, attributes and slot: want at most %d together", root.MaxAttributes)
	}
	for name := range c.Attributes {
		if strings.HasPrefix(name, listeners.AttributePrefix) {
			fault("attributes: the name %s is reserved: use the setting kafka_listeners", name)
		}
	}
	return faults
}
