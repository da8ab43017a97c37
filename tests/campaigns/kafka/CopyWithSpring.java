// `java CopyWithSpring.java NODES`: declares `copies`, and copies `words` there in transactions.

import java.util.Map;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.springframework.kafka.config.TopicBuilder;
import org.springframework.kafka.core.DefaultKafkaConsumerFactory;
import org.springframework.kafka.core.DefaultKafkaProducerFactory;
import org.springframework.kafka.core.KafkaAdmin;
import org.springframework.kafka.core.KafkaTemplate;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.KafkaMessageListenerContainer;
import org.springframework.kafka.listener.MessageListener;
import org.springframework.kafka.transaction.KafkaTransactionManager;

class CopyWithSpring {
    public static void main(String[] arguments) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", arguments[0], "group.id", "spring", "auto.offset.reset", "earliest");
        new KafkaAdmin(settings).createOrModifyTopics(TopicBuilder.name("copies").replicas(3).build());
        var producers = new DefaultKafkaProducerFactory<>(settings, new StringSerializer(), new StringSerializer());
        producers.setTransactionIdPrefix("spring-");
        var template = new KafkaTemplate<>(producers);
        MessageListener<String, String> copy = record -> template.send("copies", record.value());
        var container = new ContainerProperties("words");
        container.setMessageListener(copy);
        container.setKafkaAwareTransactionManager(new KafkaTransactionManager<>(producers));
        var consumers = new DefaultKafkaConsumerFactory<>(settings, new StringDeserializer(), new StringDeserializer());
        new KafkaMessageListenerContainer<>(consumers, container).start();
    }
}
