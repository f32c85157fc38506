//go:build !linux

package offline

import "github.com/malachilog/malachi/tiering/doctor"

// clockState returns only advice, because this platform does not report synchronization.
func clockState() (doctor.Level, string) {
	return doctor.OK, "make sure that it is synchronized: retention and --from TIME depend on it"
}
