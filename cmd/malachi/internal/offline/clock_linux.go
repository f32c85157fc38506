package offline

import (
	"fmt"
	"time"

	sys "golang.org/x/sys/unix"

	"github.com/malachilog/malachi/tiering/doctor"
)

// clockState reports the kernel's clock synchronization status.
func clockState() (doctor.Level, string) {
	var t sys.Timex
	state, err := sys.Adjtimex(&t)
	switch {
	case err != nil:
		return doctor.Warning, fmt.Sprintf("cannot read the synchronization status: %v", err)
	case state == sys.TIME_ERROR || t.Status&sys.STA_UNSYNC != 0:
		return doctor.Warning,
			"not synchronized: run chrony or systemd-timesyncd. Retention and --from TIME depend on it"
	}
	return doctor.OK, fmt.Sprintf("synchronized, within %v",
		(time.Duration(t.Maxerror) * time.Microsecond).Round(time.Millisecond))
}
