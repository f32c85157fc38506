// Package cloudconfig holds and validates the settings of the cloud drivers. It links no cloud SDK,
// so that parsing a bucket's URL does not link one either.
package cloudconfig
