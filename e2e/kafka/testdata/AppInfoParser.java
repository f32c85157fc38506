package org.apache.kafka.common.utils;

/** Lets the connectors of MirrorMaker 4.1 run on Kafka Connect 4.4, which has moved this class. */
public class AppInfoParser {
  public static String getVersion() {
    return "4.1";
  }
}
