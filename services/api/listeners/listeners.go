// Package listeners describes a broker's named Kafka listeners: their setting, and how other
// brokers learn their addresses. It does no I/O.
//
// The addresses are registered as reserved attributes.
package listeners

import (
	"errors"
	"fmt"
	"net/url"
	"regexp"
	"strings"
)

// AttributePrefix and a listener's name form the attribute that holds its advertised address.
const AttributePrefix = "malachi/kafka/"

// Main is the name of the listener of the setting kafka.
const Main = ""

var validName = regexp.MustCompile(`^[a-z0-9][a-z0-9_-]{0,62}$`)

// Listener is an entry of the setting kafka_listeners.
type Listener struct {
	// Name is in lowercase. It is the same on all brokers.
	Name string
	// Address is the host:port to listen on, and Advertise the host:port that clients connect to.
	Address, Advertise string
	TLS                bool
}

// Parse reads NAME://HOST:PORT?advertise=HOST:PORT&tls=on|off, whose options can be omitted. It
// does not check the addresses.
func Parse(text string, defaultTLS bool) (Listener, error) {
	name, rest, hasName := strings.Cut(text, "://")
	address, query, _ := strings.Cut(rest, "?")
	l := Listener{Name: strings.ToLower(name), Address: address, TLS: defaultTLS}
	options, err := url.ParseQuery(query)
	if err != nil || !hasName {
		return l, errors.New("want NAME://HOST:PORT?advertise=HOST:PORT&tls=on|off")
	}
	if !validName.MatchString(l.Name) {
		return l, errors.New("want a name of at most 63 letters, digits, hyphens and underscores")
	}
	for key, values := range options {
		switch value := values[0]; {
		case len(values) > 1:
			return l, fmt.Errorf("the option %q is given twice", key)
		case key == "advertise" && value != "":
			l.Advertise = value
		case key == "tls" && (value == "on" || value == "off"):
			l.TLS = value == "on"
		default:
			return l, fmt.Errorf("option %q: want advertise=HOST:PORT, tls=on or tls=off", key)
		}
	}
	return l, nil
}

// Label returns the name that a listener has in logs and among a broker's addresses.
func Label(name string) string { return "kafka/" + name }
