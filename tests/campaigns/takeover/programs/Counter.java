// Kafka Streams with a state store: `java Counter ADDRESS NAME INSTANCE SETTING=VALUE…`.
// For each record of NAME-in, it writes the number of records so far to NAME-out.

import java.util.List;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.KafkaStreams;
import org.apache.kafka.streams.KeyValue;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.state.Stores;

class Counter {
    public static void main(String[] arguments) {
        String name = arguments[1], instance = arguments[2];
        var settings = new Properties();
        for (var word : List.of(arguments).subList(3, arguments.length)) {
            settings.put(word.split("=")[0], word.split("=")[1]);
        }
        settings.put("bootstrap.servers", arguments[0]);
        settings.put("application.id", name);
        settings.put("state.dir", "state-" + instance);
        settings.put("processing.guarantee", "exactly_once_v2");
        settings.put("default.key.serde", Serdes.StringSerde.class);
        settings.put("default.value.serde", Serdes.StringSerde.class);
        settings.put("statestore.cache.max.bytes", 0); // emit every count

        var builder = new StreamsBuilder();
        builder.<String, String>stream(name + "-in")
            .groupByKey()
            .count(Materialized.as(Stores.inMemoryKeyValueStore("counts")))
            .toStream()
            .map((key, count) -> KeyValue.pair(instance, count.toString()))
            .to(name + "-out");
        var streams = new KafkaStreams(builder.build(), settings);
        streams.setUncaughtExceptionHandler(error -> { // by default it stops too, but slowly
            error.printStackTrace();
            Runtime.getRuntime().halt(1);
            return null;
        });
        streams.start();
    }
}
