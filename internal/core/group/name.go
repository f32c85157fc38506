package group

import (
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/malachilog/malachi/storage"
)

// MaxKafkaName limits the name of a Kafka group, in bytes. It is frozen with
// storage.LevelKafkaGroupNames.
const MaxKafkaName = 1024

// CheckKafkaName returns storage.ErrInvalid unless a Kafka group can have the name.
func CheckKafkaName(name string) error {
	if name == "" || len(name) > MaxKafkaName || !utf8.ValidString(name) {
		return fmt.Errorf("the name of a Kafka group must have 1 to %d bytes of UTF-8: %w",
			MaxKafkaName, storage.ErrInvalid)
	}
	return nil
}

// NeedsLevelNames reports whether a name is valid only for a Kafka group, from
// storage.LevelKafkaGroupNames.
func NeedsLevelNames(name string) bool {
	const plain = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789._-"
	if CheckKafkaName(name) != nil {
		return false
	}
	startsWithPunctuation := name[0] == '.' || name[0] == '-'
	hasOtherCharacters := strings.TrimLeft(name, plain) != ""
	return len(name) > storage.MaxTopicName || startsWithPunctuation || hasOtherCharacters
}
